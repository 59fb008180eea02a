/* A camera's own detections beside its frames. */
#include "../src/ring_writer.h"
#include "ring_frames.h"

enum { BYTES = 4096, SLOTS = 4, TOO_MANY = EDGE_RING_DETECTIONS_MAX + 44 };

static char name[64];
static edge_detection given[TOO_MANY];
static edge_detection taken[TOO_MANY];

static edge_ring_writer *make(void)
{
    edge_ring_writer *writer;
    edge_ring_config config = {.slot_bytes = BYTES, .slots = SLOTS, .max_begun = 2};
    CHECK_EQ(edge_ring_create(&writer, name, &config), 0);
    return writer;
}

static edge_ring_reader *attach(void)
{
    edge_ring_reader *reader;
    CHECK_EQ(edge_ring_open(&reader, name, 0, NULL, 0), 0);
    return reader;
}

/* Publishes a frame that fills its slot, without a list if `count` is negative. */
static uint32_t publish(edge_ring_writer *writer, int count)
{
    edge_frame frame;
    CHECK_EQ(edge_ring_begin(writer, BYTES, &frame), 0);
    paint(frame.data, BYTES, 7);
    if (count >= 0) {
        int kept = count < EDGE_RING_DETECTIONS_MAX ? count : EDGE_RING_DETECTIONS_MAX;
        CHECK_EQ(edge_ring_set_detections(writer, &frame, given, (uint32_t)count), kept);
    }
    CHECK_EQ(edge_ring_commit(writer, &frame), 0);
    CHECK_EQ(edge_ring_set_detections(writer, &frame, given, 1), -EINVAL);
    return frame.slot;
}

static int next_count(edge_ring_reader *reader, uint32_t n)
{
    edge_frame frame;
    CHECK_EQ(edge_ring_take(reader, EDGE_TAKE_NEXT, &frame, 1), 1);
    CHECK(painted(&frame));
    int count = edge_ring_detections(reader, &frame, taken, n);
    CHECK_EQ(edge_ring_release(reader, &frame, 1), 0);
    CHECK_EQ(edge_ring_detections(reader, &frame, taken, n), -EINVAL);
    for (int i = 0; i < count; i++) {
        CHECK_EQ(taken[i].label_id, i);
        CHECK_EQ(strlen(taken[i].label), EDGE_RESULT_TEXT - 1);
    }
    return count;
}

static void a_list_belongs_to_one_frame(void)
{
    edge_ring_writer *writer = make();
    edge_ring_reader *reader = attach();
    for (int round = 0; round < 2 * SLOTS; round++) {
        publish(writer, TOO_MANY);
        CHECK_EQ(next_count(reader, TOO_MANY), EDGE_RING_DETECTIONS_MAX);
        publish(writer, -1);
        CHECK_EQ(next_count(reader, TOO_MANY), -ENODATA);
        publish(writer, 0);
        CHECK_EQ(next_count(reader, TOO_MANY), 0);
    }
    publish(writer, 5);
    CHECK_EQ(next_count(reader, 2), 2);
    edge_ring_reader_close(reader);
    edge_ring_writer_close(writer, 1);
}

static void a_slot_that_an_older_writer_reuses_has_no_list(void)
{
    edge_ring_writer *writer = make();
    edge_ring_reader *reader = attach();
    struct ring_slot *slot = &writer->at.state->slot[publish(writer, 3)];
    slot->detections_epoch--;
    CHECK_EQ(next_count(reader, TOO_MANY), -ENODATA);
    edge_ring_reader_close(reader);
    edge_ring_writer_close(writer, 1);
}

static void the_segment_of_an_older_writer_is_replaced(void)
{
    edge_ring_writer *writer = make();
    ((struct ring_header *)(void *)writer->at.base)->slot_stride = BYTES;
    edge_ring_writer_close(writer, 0);

    writer = make();
    edge_ring_reader *reader = attach();
    publish(writer, 3);
    CHECK_EQ(next_count(reader, TOO_MANY), 3);
    edge_ring_reader_close(reader);
    edge_ring_writer_close(writer, 1);
}

static void a_begun_frame_takes_its_list_to_a_new_segment(int is_attached_first)
{
    edge_ring_writer *writer = make();
    edge_frame frame;
    CHECK_EQ(edge_ring_begin(writer, BYTES, &frame), 0);
    paint(frame.data, BYTES, 7);
    if (is_attached_first) {
        CHECK_EQ(edge_ring_set_detections(writer, &frame, given, 3), 3);
    }
    CHECK_EQ(unlink(writer->path), 0);
    writer_recover(writer, writer->recovery.next_check);
    if (!is_attached_first) {
        CHECK_EQ(edge_ring_set_detections(writer, &frame, given, 3), 3);
    }

    edge_ring_reader *reader = attach();
    CHECK_EQ(edge_ring_commit(writer, &frame), 0);
    CHECK_EQ(next_count(reader, TOO_MANY), 3);
    edge_ring_reader_close(reader);
    edge_ring_writer_close(writer, 1);
}

int main(void)
{
    unique_name(name, "detections");
    for (int i = 0; i < TOO_MANY; i++) {
        given[i].label_id = i;
        memset(given[i].label, 'x', sizeof given[i].label);
    }
    a_list_belongs_to_one_frame();
    a_slot_that_an_older_writer_reuses_has_no_list();
    the_segment_of_an_older_writer_is_replaced();
    a_begun_frame_takes_its_list_to_a_new_segment(0);
    a_begun_frame_takes_its_list_to_a_new_segment(1);
    return 0;
}

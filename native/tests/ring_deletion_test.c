/* Rings whose files another process deletes, as systemd-logind does at a logout. */
#include "ring_frames.h"

enum { BYTES = 128, SLOTS = 8, TAG = 7 };

static char name[64];

static edge_ring_writer *make(uint32_t max_begun)
{
    edge_ring_writer *writer;
    edge_ring_config config = {.slot_bytes = BYTES, .slots = SLOTS, .max_begun = max_begun};
    CHECK_EQ(edge_ring_create(&writer, name, &config), 0);
    return writer;
}

static edge_ring_reader *attach(edge_bell *bell)
{
    edge_ring_reader *reader;
    CHECK_EQ(edge_ring_open(&reader, name, 0, bell, TAG), 0);
    return reader;
}

/* Also waits until the next check for a deletion is due. */
static void delete_file(const char *kind)
{
    char path[128];
    snprintf(path, sizeof path, "/dev/shm/edgesdk.%s.%s", kind, name);
    CHECK_EQ(unlink(path), 0);
    struct timespec period = {.tv_nsec = 300000000};
    nanosleep(&period, NULL);
}

static void expect_frame(edge_ring_reader *reader, uint64_t sequence, uint64_t seed)
{
    edge_frame frame;
    CHECK_EQ(edge_ring_take(reader, EDGE_TAKE_NEXT, &frame, 1), 1);
    CHECK_EQ(frame.sequence, sequence);
    CHECK_EQ(frame.epoch, 1);
    CHECK_EQ(*(const uint64_t *)frame.data, seed);
    CHECK(painted(&frame));
    CHECK_EQ(edge_ring_release(reader, &frame, 1), 0);
}

static edge_ring_reader *follow(edge_ring_reader *reader, edge_bell *bell)
{
    edge_frame frame;
    CHECK_EQ(edge_ring_take(reader, EDGE_TAKE_NEXT, &frame, 1), -ESTALE);
    edge_ring_reader_close(reader);
    return attach(bell);
}

static void a_reader_follows_without_losing_a_frame_or_its_bell(void)
{
    edge_bell *bell;
    uint32_t tag;
    CHECK_EQ(edge_bell_create(&bell, name, 0), 0);
    edge_ring_writer *writer = make(1);
    edge_ring_reader *reader = attach(bell);
    publish_painted(writer, BYTES, 1);

    delete_file("bell");
    delete_file("ring");
    for (uint64_t sequence = 2; sequence <= 6; sequence++) {
        publish_painted(writer, BYTES, sequence);
    }
    CHECK_EQ(edge_ring_wait_taken(writer, 0), 0);
    expect_frame(reader, 1, 1);
    reader = follow(reader, bell);
    for (uint64_t sequence = 2; sequence <= 6; sequence++) {
        expect_frame(reader, sequence, sequence);
    }
    CHECK_EQ(edge_ring_wait_taken(writer, 0), 1);

    CHECK_EQ(edge_bell_wait(bell, 0, &tag, 1), 1);
    CHECK_EQ(edge_bell_wait(bell, 0, &tag, 1), 0);
    publish_painted(writer, BYTES, 7);
    CHECK_EQ(edge_bell_wait(bell, 0, &tag, 1), 1);
    CHECK_EQ(tag, TAG);

    edge_ring_reader_close(reader);
    edge_ring_writer_close(writer, 1);
    edge_bell_close(bell);
    CHECK_EQ(edge_ring_open(&reader, name, 0, NULL, 0), -ENOENT);
}

static void frames_that_a_driver_is_filling_stay_valid(void)
{
    edge_ring_writer *writer = make(3);
    edge_frame frames[3];
    CHECK_EQ(edge_ring_begin(writer, BYTES, &frames[0]), 0);
    CHECK_EQ(edge_ring_begin(writer, BYTES, &frames[1]), 0);

    delete_file("ring");
    CHECK_EQ(edge_ring_begin(writer, BYTES, &frames[2]), 0);
    edge_ring_reader *reader = attach(NULL);
    for (uint64_t i = 0; i < 3; i++) {
        paint(frames[i].data, BYTES, 10 + i);
    }
    CHECK_EQ(edge_ring_commit(writer, &frames[2]), 0);
    CHECK_EQ(edge_ring_commit(writer, &frames[0]), 0);
    CHECK_EQ(edge_ring_abort(writer, &frames[1]), 0);
    expect_frame(reader, 1, 12);
    expect_frame(reader, 2, 10);

    delete_file("ring");
    publish_painted(writer, 2 * BYTES, 13);
    reader = follow(reader, NULL);
    expect_frame(reader, 3, 13);
    edge_ring_reader_close(reader);
    edge_ring_writer_close(writer, 1);
}

static void another_writer_keeps_the_name_that_it_has_taken(void)
{
    edge_ring_writer *first = make(1);
    edge_ring_reader *first_reader = attach(NULL);
    delete_file("ring");
    edge_ring_writer *second = make(1);

    publish_painted(first, BYTES, 1);
    publish_painted(second, BYTES, 2);
    expect_frame(first_reader, 1, 1);
    edge_ring_writer_close(first, 1);
    edge_ring_reader *second_reader = attach(NULL);
    expect_frame(second_reader, 1, 2);

    edge_ring_reader_close(first_reader);
    edge_ring_reader_close(second_reader);
    edge_ring_writer_close(second, 1);
}

static void a_reader_leaves_a_deleted_ring_without_a_writer(void)
{
    edge_ring_writer *writer = make(1);
    edge_ring_reader *reader = attach(NULL);
    publish_painted(writer, BYTES, 1);
    edge_ring_writer_close(writer, 0);

    delete_file("ring");
    writer = make(1);
    publish_painted(writer, BYTES, 2);
    expect_frame(reader, 1, 1);
    reader = follow(reader, NULL);
    expect_frame(reader, 1, 2);
    edge_ring_reader_close(reader);
    edge_ring_writer_close(writer, 1);
}

int main(void)
{
    unique_name(name, "deletion");
    a_reader_follows_without_losing_a_frame_or_its_bell();
    frames_that_a_driver_is_filling_stay_valid();
    another_writer_keeps_the_name_that_it_has_taken();
    a_reader_leaves_a_deleted_ring_without_a_writer();
    return 0;
}

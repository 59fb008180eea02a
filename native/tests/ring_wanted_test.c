/* Which frames a writer has to publish, and where their chroma lies. */
#include "../src/ring_writer.h"
#include "ring_frames.h"

#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/wait.h>

#if __has_include(<linux/seccomp.h>) /* musl-gcc has no kernel headers */
#include <linux/filter.h>
#include <linux/seccomp.h>
#endif

enum { BYTES = 128, SLOTS = 3, CHROMA_OFFSET = 96 };

static char name[64];

static edge_ring_writer *make(void)
{
    edge_ring_writer *writer;
    edge_ring_config config = {.slot_bytes = BYTES, .slots = SLOTS};
    CHECK_EQ(edge_ring_create(&writer, name, &config), 0);
    return writer;
}

static edge_ring_reader *attach(void)
{
    edge_ring_reader *reader;
    CHECK_EQ(edge_ring_open(&reader, name, 0, NULL, 0), 0);
    return reader;
}

static void expect_frame(edge_ring_reader *reader, uint64_t seed)
{
    edge_frame frame;
    CHECK_EQ(edge_ring_take(reader, EDGE_TAKE_NEXT, &frame, 1), 1);
    CHECK_EQ(frame.capture_mono_ns, seed);
    CHECK(painted(&frame));
    CHECK_EQ(edge_ring_release(reader, &frame, 1), 0);
}

static int status_of(pid_t child)
{
    int status;
    CHECK_EQ(waitpid(child, &status, 0), child);
    return status;
}

static void a_reader_wants_every_frame_outside_its_pause(void)
{
    edge_ring_writer *writer = make();
    CHECK_EQ(edge_ring_wanted(NULL, 0), -EINVAL);
    CHECK_EQ(edge_ring_wanted(writer, 0), 0);
    edge_ring_reader *reader = attach();
    CHECK_EQ(edge_ring_wanted(writer, 0), 1);
    CHECK_EQ(edge_ring_wanted(writer, 150), 1);

    CHECK_EQ(edge_ring_pause(reader, 100, 200), 0);
    CHECK_EQ(edge_ring_wanted(writer, 100), 1);
    CHECK_EQ(edge_ring_wanted(writer, 101), 0);
    CHECK_EQ(edge_ring_wanted(writer, 199), 0);
    CHECK_EQ(edge_ring_wanted(writer, 200), 1);
    publish_painted(writer, BYTES, 150);
    expect_frame(reader, 150);

    CHECK_EQ(edge_ring_pause(reader, 1, UINT64_MAX), 0);
    CHECK_EQ(edge_ring_wanted(writer, 0), 0);
    CHECK_EQ(edge_ring_pause(reader, 0, 0), 0);
    CHECK_EQ(edge_ring_wanted(writer, 0), 1);

    edge_ring_reader_close(reader);
    CHECK_EQ(edge_ring_wanted(writer, 0), 0);
    edge_ring_writer_close(writer, 1);
}

static void a_frame_is_wanted_if_either_reader_wants_it(void)
{
    edge_ring_writer *writer = make();
    edge_ring_reader *first = attach();
    CHECK_EQ(edge_ring_pause(first, 100, 300), 0);
    edge_ring_reader *second = attach();
    CHECK_EQ(edge_ring_wanted(writer, 150), 1);

    CHECK_EQ(edge_ring_pause(second, 100, 200), 0);
    CHECK_EQ(edge_ring_wanted(writer, 150), 0);
    CHECK_EQ(edge_ring_wanted(writer, 250), 1);
    edge_ring_reader_close(second);
    CHECK_EQ(edge_ring_wanted(writer, 250), 0);

    edge_ring_reader_close(first);
    edge_ring_writer_close(writer, 1);
}

static void a_pause_silences_the_bell_and_its_frames_can_be_skipped(void)
{
    edge_ring_writer *writer = make();
    edge_bell *bell;
    edge_ring_reader *reader;
    uint32_t tag;
    CHECK_EQ(edge_bell_create(&bell, name, 0), 0);
    CHECK_EQ(edge_ring_open(&reader, name, EDGE_RING_NO_PREFAULT, bell, 0), 0);
    CHECK_EQ(edge_ring_pause(reader, 100, 200), 0);

    for (uint64_t captured = 110; captured < 200; captured += 10) {
        publish_painted(writer, BYTES, captured);
    }
    CHECK_EQ(edge_bell_wait(bell, 0, &tag, 1), 0);
    publish_painted(writer, BYTES, 200);
    CHECK_EQ(edge_bell_wait(bell, 0, &tag, 1), 1);
    CHECK_EQ(edge_ring_skip_paused(reader), 9);
    CHECK_EQ(edge_ring_skip_paused(reader), 0);
    expect_frame(reader, 200);

    CHECK_EQ(edge_ring_wait_taken(writer, 0), 1);
    publish_painted(writer, BYTES, 150);
    CHECK_EQ(edge_bell_wait(bell, 0, &tag, 1), 1);

    edge_ring_reader_close(reader);
    edge_bell_close(bell);
    edge_ring_writer_close(writer, 1);
}

static void a_restarted_writer_ends_a_pause(void)
{
    edge_ring_writer *writer = make();
    edge_ring_reader *reader;
    CHECK_EQ(edge_ring_open(&reader, name, 0, NULL, 0), 0);
    CHECK_EQ(edge_ring_pause(reader, 100, 200), 0);
    CHECK_EQ(edge_ring_wanted(writer, 150), 0);

    edge_ring_writer_close(writer, 0);
    writer = make();
    CHECK_EQ(edge_ring_wanted(writer, 150), 1);

    edge_ring_reader_close(reader);
    edge_ring_writer_close(writer, 1);
}

static void leave_a_dead_reader_that_pauses(void)
{
    pid_t child = fork();
    if (child == 0) {
        CHECK_EQ(edge_ring_pause(attach(), 100, 200), 0);
        _exit(0);
    }
    CHECK_EQ(status_of(child), 0);
}

static void a_dead_reader_wants_nothing_after_the_next_frame(void)
{
    edge_ring_writer *writer = make();
    leave_a_dead_reader_that_pauses();
    CHECK_EQ(edge_ring_wanted(writer, 200), 1);
    publish_painted(writer, BYTES, 200);
    CHECK_EQ(edge_ring_wanted(writer, 300), 0);
    edge_ring_writer_close(writer, 1);
}

static void a_reader_does_not_inherit_the_pause_of_a_dead_one(void)
{
    edge_ring_writer *writer = make();
    leave_a_dead_reader_that_pauses();
    edge_ring_reader *reader = attach();
    CHECK_EQ(edge_ring_wanted(writer, 150), 1);
    edge_ring_reader_close(reader);
    edge_ring_writer_close(writer, 1);
}

static void a_deleted_ring_without_readers_gets_its_file_back(void)
{
    edge_ring_writer *writer = make();
    CHECK_EQ(unlink(writer->path), 0);
    CHECK_EQ(edge_ring_wanted(writer, 0), 0);

    edge_ring_reader *reader = attach();
    CHECK_EQ(edge_ring_wanted(writer, 0), 1);
    edge_ring_reader_close(reader);
    edge_ring_writer_close(writer, 1);
}

static void frames_are_wanted_while_a_reader_follows_a_deleted_ring(void)
{
    edge_ring_writer *writer = make();
    edge_ring_reader *reader = attach();
    CHECK_EQ(unlink(writer->path), 0);
    publish_painted(writer, BYTES, 1);
    writer->recovery.expected_until = UINT64_MAX; /* however slow this machine is */
    CHECK_EQ(edge_ring_wanted(writer, 0), 1);

    edge_ring_reader_close(reader);
    reader = attach();
    expect_frame(reader, 1);
    edge_ring_reader_close(reader);
    edge_ring_writer_close(writer, 1);
}

static void a_new_reader_gets_no_frame_from_before_an_idle_time(void)
{
    edge_ring_writer *writer = make();
    publish_painted(writer, BYTES, 1);
    publish_painted(writer, BYTES, 2);
    CHECK_EQ(edge_ring_wanted(writer, 0), 0);

    edge_ring_reader *reader = attach();
    CHECK_EQ(edge_ring_wait(reader, 0), 0);
    publish_painted(writer, BYTES, 3);
    expect_frame(reader, 3);
    edge_ring_reader_close(reader);
    edge_ring_writer_close(writer, 1);
}

static void a_reader_that_joins_while_frames_are_discarded_passes_them(enum edge_take mode)
{
    edge_ring_writer *writer = make();
    publish_painted(writer, BYTES, 1);
    edge_ring_reader *reader = attach();

    /* The writer has read the places just before the reader joined. */
    edge_word *places = &writer->at.control->places;
    uint32_t joined = plain_word(places);
    plain_set_word(places, 0);
    CHECK_EQ(edge_ring_wanted(writer, 0), 0);
    plain_set_word(places, joined);

    edge_frame frame;
    CHECK_EQ(edge_ring_take(reader, mode, &frame, 1), 0);
    CHECK_EQ(edge_ring_wait(reader, 0), 0);
    edge_ring_reader_close(reader);
    edge_ring_writer_close(writer, 1);
}

/* Returns whether any system call but exit_group now kills this process. qemu refuses that. */
static int forbid_system_calls(void)
{
#ifdef SECCOMP_MODE_FILTER
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_exit_group, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_TRAP),
    };
    struct sock_fprog program = {sizeof filter / sizeof filter[0], filter};
    return prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0 &&
           prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program) == 0;
#else
    return 0;
#endif
}

static void asking_makes_no_system_call_while_there_are_readers(void)
{
    pid_t child = fork();
    if (child == 0) {
        edge_ring_writer *writer = make();
        CHECK_EQ(edge_ring_pause(attach(), 100, 200), 0);
        CHECK_EQ(unlink(writer->path), 0);
        if (!forbid_system_calls()) {
            fputs("system calls are not checked: seccomp is not available\n", stderr);
        }
        int is_right = edge_ring_wanted(writer, 150) == 0 && edge_ring_wanted(writer, 250) == 1;
        syscall(SYS_exit_group, !is_right); /* a sanitizer's _exit() makes other calls */
    }
    CHECK_EQ(status_of(child), 0);
}

static uint32_t publish_with_offset(edge_ring_writer *writer, uint32_t offset)
{
    edge_frame frame;
    CHECK_EQ(edge_ring_begin(writer, BYTES, &frame), 0);
    CHECK_EQ(edge_ring_set_chroma_offset(writer, &frame, BYTES), -EINVAL);
    if (offset != 0) {
        CHECK_EQ(edge_ring_set_chroma_offset(writer, &frame, offset), 0);
    }
    CHECK_EQ(edge_ring_commit(writer, &frame), 0);
    CHECK_EQ(edge_ring_set_chroma_offset(writer, &frame, offset), -EINVAL);
    return frame.slot;
}

static uint32_t next_offset(edge_ring_reader *reader)
{
    edge_frame frame;
    CHECK_EQ(edge_ring_take(reader, EDGE_TAKE_NEXT, &frame, 1), 1);
    uint32_t offset = edge_ring_chroma_offset(reader, &frame);
    CHECK_EQ(edge_ring_release(reader, &frame, 1), 0);
    CHECK_EQ(edge_ring_chroma_offset(reader, &frame), 0);
    return offset;
}

static void a_chroma_offset_belongs_to_one_frame(void)
{
    edge_ring_writer *writer = make();
    edge_ring_reader *reader = attach();
    for (int i = 0; i < 4 * SLOTS; i++) {
        uint32_t offset = i % (2 * SLOTS) < SLOTS ? CHROMA_OFFSET : 0;
        publish_with_offset(writer, offset);
        CHECK_EQ(next_offset(reader), offset);
    }
    edge_ring_reader_close(reader);
    edge_ring_writer_close(writer, 1);
}

static void a_slot_that_an_older_writer_reuses_has_no_chroma_offset(void)
{
    edge_ring_writer *writer = make();
    edge_ring_reader *reader = attach();
    struct ring_slot *slot = &writer->at.state->slot[publish_with_offset(writer, CHROMA_OFFSET)];
    uint32_t left_offset = slot->chroma_offset;
    uint32_t left_epoch = slot->chroma_epoch;
    CHECK_EQ(next_offset(reader), CHROMA_OFFSET);
    edge_ring_writer_close(writer, 0);

    /* A writer of minor version 1 leaves these two fields as it has found them. */
    writer = make();
    slot = &writer->at.state->slot[publish_with_offset(writer, 0)];
    slot->chroma_offset = left_offset;
    slot->chroma_epoch = left_epoch;
    CHECK_EQ(next_offset(reader), 0);
    edge_ring_reader_close(reader);
    edge_ring_writer_close(writer, 1);
}

int main(void)
{
    unique_name(name, "wanted");
    a_reader_wants_every_frame_outside_its_pause();
    a_pause_silences_the_bell_and_its_frames_can_be_skipped();
    a_restarted_writer_ends_a_pause();
    a_frame_is_wanted_if_either_reader_wants_it();
    a_dead_reader_wants_nothing_after_the_next_frame();
    a_reader_does_not_inherit_the_pause_of_a_dead_one();
    a_deleted_ring_without_readers_gets_its_file_back();
    frames_are_wanted_while_a_reader_follows_a_deleted_ring();
    a_new_reader_gets_no_frame_from_before_an_idle_time();
    a_reader_that_joins_while_frames_are_discarded_passes_them(EDGE_TAKE_NEXT);
    a_reader_that_joins_while_frames_are_discarded_passes_them(EDGE_TAKE_LATEST);
    asking_makes_no_system_call_while_there_are_readers();
    a_chroma_offset_belongs_to_one_frame();
    a_slot_that_an_older_writer_reuses_has_no_chroma_offset();
    return 0;
}

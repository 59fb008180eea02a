/* Packets from a writer that races and is killed, and in a segment that is damaged. */
#include "../src/ring_packets.h"
#include "packet_units.h"

#include <fcntl.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/wait.h>

enum { BUFFER_BYTES = 12000, WRITERS = 8, KEYFRAME_PERIOD = 3 };

static char name[64];

static void write_for_ever(void)
{
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    edge_packets_writer *writer = make_packets(name, EDGE_CODEC_H264, BUFFER_BYTES);
    for (uint64_t number = 1;; number++) {
        int header = number % KEYFRAME_PERIOD == 0 ? IDR_SLICE : SLICE;
        CHECK_EQ(publish_unit(writer, 6 + number * 7919 % 5000, header, number), 0);
    }
}

/* Takes packets until the time `end`, and at least one of the writer `epoch`. */
static void race(edge_packets_reader *reader, uint32_t epoch, uint64_t end, edge_packet *last)
{
    while (last->epoch != epoch || now_ns() < end) {
        edge_packet packet;
        int taken = take_unit(reader, &packet);
        CHECK(taken >= 0);
        if (taken == 0) {
            continue;
        }

        CHECK(packet.published_mono_ns > last->published_mono_ns);
        if (packet.epoch == last->epoch) {
            uint64_t missed = packet.capture_mono_ns - last->capture_mono_ns - 1;
            CHECK_EQ(packet.lost - last->lost, missed);
            CHECK_EQ(packet.follows_gap, missed != 0);
        } else {
            CHECK(packet.follows_gap);
        }
        *last = packet;
    }
}

static void a_reader_never_gets_a_torn_packet_from_fast_writers_that_are_killed(void)
{
    edge_packets_writer_close(make_packets(name, EDGE_CODEC_H264, BUFFER_BYTES), 0);
    edge_packets_reader *reader = open_packets(name);
    edge_packet last = {0};

    for (uint32_t epoch = 2; epoch < 2 + WRITERS; epoch++) {
        pid_t child = fork();
        CHECK(child >= 0);
        if (child == 0) {
            write_for_ever();
        }
        race(reader, epoch, now_ns() + stress_milliseconds() * 1000000 / WRITERS, &last);

        int status;
        CHECK_EQ(kill(child, SIGKILL), 0);
        CHECK_EQ(waitpid(child, &status, 0), child);
        CHECK(WIFSIGNALED(status) && WTERMSIG(status) == SIGKILL);
        CHECK_EQ(edge_packets_has_writer(reader), 0);
    }

    edge_packets_reader_close(reader);
    edge_packets_writer_close(make_packets(name, EDGE_CODEC_H264, BUFFER_BYTES), 1);
}

static unsigned char *map_segment(size_t *bytes)
{
    char path[128];
    snprintf(path, sizeof path, "/dev/shm/edgesdk.ring.%s.packets", name);
    int fd = open(path, O_RDWR);
    CHECK(fd >= 0);
    *bytes = (size_t)lseek(fd, 0, SEEK_END);
    void *base = mmap(NULL, *bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    CHECK(base != MAP_FAILED);
    close(fd);
    return base;
}

/* Overwrites the head, the tail, or a part of the buffer. */
static void damage(unsigned char *base, size_t bytes, uint64_t *random)
{
    struct ring_state *state = (void *)(base + RING_STATE_OFFSET);
    uint64_t kind = next_random(random) % 3;
    if (kind < 2) {
        edge_long *position = kind == 0 ? &state->head : &state->tail;
        uint64_t bit = UINT64_C(1) << next_random(random) % 64;
        plain_set_long(position, plain_long(position) ^ bit);
        return;
    }

    size_t first = (size_t)((struct ring_header *)(void *)base)->frames_offset;
    for (int i = 0; i < 200; i++) {
        base[first + next_random(random) % (bytes - first)] = (unsigned char)next_random(random);
    }
}

/* Takes all packets without checking them. Returns the last result of edge_packets_take(). */
static int drain(edge_packets_reader *reader)
{
    static unsigned char data[UNIT_BYTES_MAX];
    edge_packet packet;
    int taken;
    do {
        taken = edge_packets_take(reader, &packet, data, sizeof data);
    } while (taken == 1);
    return taken;
}

static void the_video_resumes_after_any_damage(void)
{
    edge_packets_writer *writer = make_packets(name, EDGE_CODEC_H264, BUFFER_BYTES);
    edge_packets_reader *reader = open_packets(name);
    size_t bytes;
    unsigned char *base = map_segment(&bytes);
    uint64_t random = 1;

    for (int round = 0; round < soak_count(10000, 10); round++) {
        for (uint64_t number = 1; number <= 4; number++) {
            size_t unit_bytes = 6 + next_random(&random) % 2000;
            CHECK_EQ(publish_unit(writer, unit_bytes, number % 2 ? IDR_SLICE : SLICE, number), 0);
        }
        damage(base, bytes, &random);
        drain(reader);

        CHECK_EQ(publish_unit(writer, 100, SLICE, 5), 0);
        if (drain(reader) == -ESTALE) {
            edge_packets_reader_close(reader);
            reader = open_packets(name);
            CHECK_EQ(drain(reader), 0);
        }
        CHECK_EQ(publish_unit(writer, 100, IDR_SLICE, 6), 0);
        CHECK_EQ(edge_packets_wait(reader, 0), 1);
        expect_unit(reader, 6);
    }

    munmap(base, bytes);
    edge_packets_reader_close(reader);
    edge_packets_writer_close(writer, 1);
}

int main(void)
{
    unique_name(name, "packets");
    a_reader_never_gets_a_torn_packet_from_fast_writers_that_are_killed();
    the_video_resumes_after_any_damage();
    return 0;
}

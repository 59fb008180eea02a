/* A buffer of packets that another process overwrites while we use it: reader and writer return
 * codes, never hang, and stay within the segment and the caller's memory. */
#include "../src/ring_packets.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { BUFFER_BYTES = 12000, STEP_BYTES = 5, SCALE = 32, REGIONS = 4, ACTIONS = 5 };

static const edge_packets_config config = {.codec = EDGE_CODEC_H264, .buffer_bytes = BUFFER_BYTES};

static char name[32];
static edge_packets_writer *writer;
static edge_packets_reader *reader;

static void damage(int fd, const struct ring_header *header, const uint8_t *step)
{
    const uint64_t regions[REGIONS][2] = {
        {RING_CONTROL_OFFSET, offsetof(struct ring_control, place[1])},
        {RING_STATE_OFFSET, offsetof(struct ring_state, trail)},
        {RING_STATE_OFFSET, header->frames_offset - RING_STATE_OFFSET},
        {header->frames_offset, header->segment_bytes - header->frames_offset},
    };
    const uint64_t *region = regions[step[4] % REGIONS];
    uint64_t offset = region[0] + (uint64_t)(step[1] | step[2] << 8) % region[1];
    if (pwrite(fd, step + 3, 1, (off_t)offset) != 1) {
        abort();
    }
}

static void publish(const uint8_t *step)
{
    static unsigned char unit[UINT8_MAX * SCALE + 6] = {0, 0, 0, 1};
    unit[4] = step[2] & 1 ? 0x65 : 0x41;
    if (edge_packets_publish(writer, unit, 6 + (uint64_t)step[1] * SCALE, 0) != 0) {
        abort();
    }
}

static void take(const uint8_t *step)
{
    size_t capacity = 1 + (size_t)step[1] * SCALE;
    void *copy = malloc(capacity);
    edge_packet packet;
    if (edge_packets_take(reader, &packet, copy, capacity) == 1 && packet.bytes > capacity) {
        abort();
    }
    edge_packets_wait(reader, 0);
    free(copy);
}

static void restart_writer(void)
{
    edge_packets_writer_close(writer, 0);
    if (edge_packets_create(&writer, name, &config) != 0) {
        abort();
    }
}

static void restart_reader(void)
{
    edge_packets_reader_close(reader);
    reader = NULL; /* it stays so if the segment is refused */
    edge_packets_open(&reader, name, 0, 0);
}

/* Each group of five bytes gives an action and its arguments. */
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    char path[64];
    snprintf(name, sizeof name, "fuzz.%d", (int)getpid());
    snprintf(path, sizeof path, "/dev/shm/edgesdk.ring.%s" PACKETS_SUFFIX, name);
    restart_writer();
    restart_reader();
    struct ring_header header;
    int fd = open(path, O_RDWR);
    if (reader == NULL || read(fd, (void *)&header, sizeof header) != sizeof header) {
        abort();
    }

    for (; size >= STEP_BYTES; data += STEP_BYTES, size -= STEP_BYTES) {
        switch (data[0] % ACTIONS) {
        case 0:
            damage(fd, &header, data);
            break;
        case 1:
            publish(data);
            break;
        case 2:
            take(data);
            break;
        case 3:
            restart_writer();
            break;
        default:
            restart_reader();
        }
    }

    close(fd);
    edge_packets_reader_close(reader);
    edge_packets_writer_close(writer, 1);
    reader = NULL;
    writer = NULL;
    return 0;
}

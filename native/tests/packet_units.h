/* packet_units.h - access units whose every byte depends on their number, which reveals torn and
 * misplaced packets. */
#ifndef EDGE_PACKET_UNITS_H
#define EDGE_PACKET_UNITS_H

#include "check.h"

#include <edgesdk/packets.h>

#include <errno.h>

enum { SLICE = 0x41, IDR_SLICE = 0x65, UNIT_BYTES_MAX = 1 << 17 };

/* Writes a start code, the NAL unit's header, and the random stream of `number`. */
static inline void paint_unit(unsigned char *data, size_t bytes, int header, uint64_t number)
{
    uint64_t state = number << 1 | 1;
    memcpy(data, "\0\0\0\1", 4);
    data[4] = (unsigned char)header;
    for (size_t i = 5; i < bytes; i++) {
        data[i] = (unsigned char)(next_random(&state) >> 56);
    }
}

/* Publishes an H.264 frame whose capture time is its `number`. */
static inline int publish_unit(edge_packets_writer *writer, size_t bytes, int header,
                               uint64_t number)
{
    static unsigned char data[UNIT_BYTES_MAX];
    paint_unit(data, bytes, header, number);
    return edge_packets_publish(writer, data, bytes, number);
}

/* Like edge_packets_take(), and checks that the packet is a complete output of publish_unit(). */
static inline int take_unit(edge_packets_reader *reader, edge_packet *packet)
{
    static unsigned char data[UNIT_BYTES_MAX];
    static unsigned char wanted[UNIT_BYTES_MAX];
    int taken = edge_packets_take(reader, packet, data, sizeof data);
    if (taken == 1) {
        int header = packet->keyframe ? IDR_SLICE : SLICE;
        paint_unit(wanted, (size_t)packet->bytes, header, packet->capture_mono_ns);
        CHECK(memcmp(data, wanted, (size_t)packet->bytes) == 0);
        CHECK(packet->keyframe || !packet->follows_gap);
    }
    return taken;
}

/* Takes the frame `number`, and returns whether it follows a gap. */
static inline int expect_unit(edge_packets_reader *reader, uint64_t number)
{
    edge_packet packet;
    CHECK_EQ(take_unit(reader, &packet), 1);
    CHECK_EQ(packet.capture_mono_ns, number);
    return (int)packet.follows_gap;
}

static inline void expect_no_unit(edge_packets_reader *reader)
{
    edge_packet packet;
    CHECK_EQ(take_unit(reader, &packet), 0);
}

static inline edge_packets_writer *make_packets(const char *name, uint32_t codec, uint32_t bytes)
{
    edge_packets_writer *writer;
    edge_packets_config config = {.codec = codec, .buffer_bytes = bytes};
    CHECK_EQ(edge_packets_create(&writer, name, &config), 0);
    return writer;
}

static inline edge_packets_reader *open_packets(const char *name)
{
    edge_packets_reader *reader;
    CHECK_EQ(edge_packets_open(&reader, name, 0, 0), 0);
    return reader;
}

#endif

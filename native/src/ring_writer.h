/* ring_writer.h - the writer's private state, shared by the files that implement it. */
#ifndef EDGE_RING_WRITER_H
#define EDGE_RING_WRITER_H

#include "ring_layout.h"

struct bell_segment;

/* The writer's view of a reader's bell: the last serial that it handled, and the mapping. */
struct writer_bell {
    uint32_t serial;
    uint32_t tag;
    struct bell_segment *segment;
};

struct edge_ring_writer {
    struct shm_guard guard;
    struct ring_mapping at;
    uint32_t mode;
    uint32_t epoch;
    uint64_t head;
    uint32_t head_slot; /* EDGE_RING_SLOTS_MAX: the newest frame is not in this segment */
    uint64_t begun;     /* one bit per slot */
    uint64_t begun_bytes[EDGE_RING_SLOTS_MAX];
    uint64_t in_slot[EDGE_RING_SLOTS_MAX]; /* sequence of the frame in each slot; 0 none */
    edge_ns reaped;
    struct writer_bell bell[EDGE_RING_READERS_MAX];
    char path[SHM_PATH_MAX];
    char next_path[SHM_PATH_MAX];
};

/* Moves the writer to a new segment of this shape, which continues after writer->head. If the
 * writer has a segment, the new one takes its name and the old one is marked stale. Otherwise the
 * name must be free (-EEXIST). On error nothing changes. */
int writer_make_segment(edge_ring_writer *writer, const struct ring_header *header);

/* Opens or creates the segment of the writer's name. */
int writer_find_segment(edge_ring_writer *writer, const struct ring_header *header);

/* Wakes all sleeping readers and rings every bell. */
void writer_wake(edge_ring_writer *writer);
void writer_drop_bells(edge_ring_writer *writer);

#endif

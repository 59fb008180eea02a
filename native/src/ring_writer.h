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
    char name[SHM_NAME_MAX + 1];
};

/* What a writer needs after another process has deleted its segment; see writer_recover(). */
struct writer_recovery {
    edge_ns next_check;
    edge_ns next_idle_check;
    struct ring_mapping deleted; /* mapped while it has begun frames */
    uint64_t begun;              /* the slots of those frames, one bit each */
    uint64_t head;               /* the last sequence of the deleted segment */
    uint32_t readers;            /* how many are expected in the new segment; 0 afterwards */
    edge_ns expected_until;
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
    uint32_t chroma_offset[EDGE_RING_SLOTS_MAX]; /* of the begun frames */
    uint32_t detections[EDGE_RING_SLOTS_MAX];    /* likewise; see struct ring_slot */
    uint64_t in_slot[EDGE_RING_SLOTS_MAX];       /* sequence of the frame in each slot; 0 none */
    edge_ns reaped;
    struct writer_bell bell[EDGE_RING_READERS_MAX];
    struct writer_bell earlier_bell[EDGE_RING_READERS_MAX]; /* of the previous segment */
    struct writer_recovery recovery;
    char path[SHM_PATH_MAX];
    char next_path[SHM_PATH_MAX];
};

/* Moves the writer to a new segment of this shape, which continues after writer->head. If the
 * writer has a segment, the new one takes its name and the old one is marked stale. If it has
 * none, or a deleted one, the name must be free (-EEXIST). On error nothing changes. */
int writer_make_segment(edge_ring_writer *writer, const struct ring_header *header);

/* Opens or creates the segment of the writer's name. */
int writer_find_segment(edge_ring_writer *writer, const struct ring_header *header);

/* Moves the writer to a new segment if its own was deleted, as systemd-logind does at a logout. If
 * that fails, the writer keeps its segment and its readers, and a later call tries again. */
void writer_recover(edge_ring_writer *writer, edge_ns now);

/* Ends a frame that was begun in the deleted segment, and copies its first `bytes` and its
 * detections to the same slot of the current one. No effect on other frames. */
void writer_carry_frame(edge_ring_writer *writer, uint32_t slot, uint64_t bytes);

/* edge_ring_unlink() by the ring's paths. */
int ring_unlink_paths(const char *path, const char *next_path);

/* Wakes all sleeping readers and rings every bell. */
void writer_wake(edge_ring_writer *writer);

/* Makes the bells the earlier ones, before a move to another segment. */
void writer_retire_bells(edge_ring_writer *writer);

#endif

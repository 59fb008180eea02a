/* ring_layout.h - the layout of a ring's segment, which is the same on every platform.
 *
 *     0       header     written once; readers copy it and validate the copy
 *     4096    control    written by readers: their entries, and which of them are waiting
 *     12288   state      written by the writer: head, trail, slot descriptors
 *     ...     frames     slots x slot_stride; in a ring of frames, each slot ends with detections
 *
 * Readers map the whole segment read-only, and `control` a second time as writable.
 * tests/layout.golden records the offsets. Increment RING_MAJOR for a layout change, and RING_MINOR
 * for an addition in reserved bytes.
 */
#ifndef EDGE_RING_LAYOUT_H
#define EDGE_RING_LAYOUT_H

#include "atomics.h"
#include "shm.h"
#include <edgesdk/results.h>
#include <edgesdk/ring.h>

#include <stdalign.h>

#define RING_MAGIC UINT64_C(0x474e495245474445) /* "EDGERING" in memory */
#define RING_MAJOR 1
/* 1: `released` and `blocked`; 2: pauses, chroma offsets and packets; 3: detections */
#define RING_MINOR 3
#define RING_KIND_FRAMES 1
#define RING_KIND_RESULTS 2
#define RING_KIND_MEASUREMENTS 3
#define RING_KIND_PACKETS 4
#define RING_PAGE UINT64_C(4096)
#define RING_CONTROL_OFFSET UINT64_C(4096)
#define RING_CONTROL_BYTES UINT64_C(8192)
#define RING_STATE_OFFSET UINT64_C(12288)
#define RING_DETECTIONS_BYTES ((uint64_t)EDGE_RING_DETECTIONS_MAX * sizeof(edge_detection))
#define RING_TRAIL 64
#define RING_SLOT_BITS 6 /* the low bits of a trail's entry; the others hold the sequence */
#define RING_SLOT_MASK ((1 << RING_SLOT_BITS) - 1)
#define RING_SEQUENCE_MAX (UINT64_C(1) << 57)

/* Locks: byte 0 the writer, byte 1 + i the reader in place i. */
#define RING_WRITER_LOCK 0
#define RING_PLACE_LOCK(place) (1 + (place))

struct ring_header {
    edge_long magic; /* written last, read first */
    uint32_t major;
    uint32_t minor;
    uint32_t header_bytes;
    uint32_t kind;
    uint64_t segment_bytes;
    uint32_t slots;
    uint32_t places;
    uint32_t max_holds;
    uint32_t max_begun;
    uint64_t slot_bytes;
    uint64_t slot_stride;
    uint64_t control_offset;
    uint64_t state_offset;
    uint64_t frames_offset;
    uint64_t reserved[5];
};

/* One reader's entry. `holds` has a bit for each slot that the process holds; its views are counted
 * in the process. The writer reads the bell fields when `bell_serial` changes; an odd serial means
 * that there is a bell. */
struct ring_place {
    alignas(64) edge_long holds;
    edge_long seen;
    edge_word bell_serial;
    edge_word bell_tag;
    edge_long pause_after; /* see edge_ring_pause(); one that a dead reader has left expires */
    edge_long pause_before;
    edge_long last_paused; /* the writer's newest sequence for which it has not rung the bell */
    edge_long reserved[2];
    char bell_name[SHM_NAME_MAX + 1];
};

struct ring_control {
    edge_word places;          /* bit i: place i is taken */
    edge_word sleepers;        /* bit i: the reader in place i sleeps on state.word */
    edge_word paced;           /* 1: the writer may wait for readers, so they increment `taken` */
    edge_word taken;           /* futex word of that writer */
    edge_word waiting;         /* 1: the writer sleeps on `taken` */
    edge_word released;        /* futex word of readers that wait until others hold fewer slots */
    edge_word blocked;         /* bit i: the reader in place i sleeps on it */
    edge_word keyframe_wanted; /* 1: a reader of packets waits for one */
    uint32_t reserved[8];
    struct ring_place place[EDGE_RING_READERS_MAX];
};

struct ring_slot {
    alignas(64) edge_long generation; /* sequence of the frame in it; 0 while it is written */
    uint64_t bytes;
    uint64_t capture_mono_ns;
    uint64_t capture_utc_ns;
    uint32_t width;
    uint32_t height;
    uint32_t stride;
    uint32_t format;
    uint32_t colour_space;
    uint32_t colour_range;
    uint32_t frame_rate_mhz;
    int32_t qp;
    uint32_t epoch;
    uint32_t chroma_offset;
    uint32_t chroma_epoch; /* unless it equals `epoch`, a writer of minor version 1 has left both */
    uint32_t detections;   /* their number + 1; 0 if the frame has no list */
    uint32_t detections_epoch; /* as chroma_epoch, for a writer of minor version 2 */
    uint32_t reserved[11];
};

#define RING_ENDED 1U
#define RING_STALE 2U

struct ring_state {
    alignas(64) edge_long head; /* sequence of the newest frame */
    edge_word word;             /* futex word of the readers; changes with every commit */
    edge_word flags;
    edge_word epoch;
    uint32_t padding;
    edge_long tail; /* see ring_packets.h */
    uint32_t reserved[8];
    /* The slot of frame s: trail[s % 64] = s << 6 | slot. */
    edge_long trail[RING_TRAIL];
    struct ring_slot slot[];
};

_Static_assert(sizeof(struct ring_header) == 128, "layout");
_Static_assert(offsetof(struct ring_header, segment_bytes) == 24, "layout");
_Static_assert(offsetof(struct ring_header, slot_bytes) == 48, "layout");
_Static_assert(offsetof(struct ring_header, frames_offset) == 80, "layout");
_Static_assert(RING_DETECTIONS_BYTES % RING_PAGE == 0, "layout");
_Static_assert(sizeof(struct ring_place) == 128, "layout");
_Static_assert(offsetof(struct ring_place, bell_name) == 64, "layout");
_Static_assert(offsetof(struct ring_control, place) == 64, "layout");
_Static_assert(sizeof(struct ring_control) <= RING_CONTROL_BYTES, "layout");
_Static_assert(sizeof(struct ring_slot) == 128, "layout");
_Static_assert(offsetof(struct ring_slot, width) == 32, "layout");
_Static_assert(offsetof(struct ring_slot, epoch) == 64, "layout");
_Static_assert(offsetof(struct ring_state, trail) == 64, "layout");
_Static_assert(offsetof(struct ring_state, slot) == 576, "layout");

/* Fills `header` (all but the magic) for a ring of this shape. -EINVAL, or -ENOMEM if it is too
 * large for the machine. */
int ring_header_make(struct ring_header *header, uint32_t kind, const edge_ring_config *config);

/* Validates a header copied from a file of `file_bytes`: 0 or -EDGE_E_*. Reads only the copy, which
 * no other process can change after the check. `kind` 0 accepts any kind. */
int ring_header_check(const struct ring_header *copy, uint64_t file_bytes, uint32_t kind);

/* Returns where the detections of `slot` begin in the segment, or 0 if its slots have no room for
 * any, as in minor version 2. The header must have been checked. */
uint64_t ring_detections_offset(const struct ring_header *header, uint32_t slot);

/* Reads and checks the header of `fd`. */
int ring_header_read(int fd, uint64_t file_bytes, uint32_t kind, struct ring_header *copy);

/* A process's mapping of a segment. Writers map it once, writable. Readers map it read-only, and
 * `control` again as writable. */
struct ring_mapping {
    int fd;
    struct ring_header header; /* our copy: sizes are never read from shared memory again */
    unsigned char *base;       /* NULL: not mapped */
    unsigned char *control_base;
    size_t control_bytes;
    struct ring_control *control;
    struct ring_state *state;
};

enum ring_access { RING_READ, RING_WRITE, RING_READ_WITHOUT_PREFAULT };

/* Maps `fd`, whose header was checked, and keeps both in *mapping. -errno; `fd` is still open. */
int ring_map(struct ring_mapping *mapping, int fd, const struct ring_header *header,
             enum ring_access access);

/* Unmaps the segment and closes its descriptor, if there are any. */
void ring_unmap(struct ring_mapping *mapping);

/* Frees the places of dead readers, except `but_place`, and returns their number. If `fd` belongs
 * to a reader, `but_place` must be its place. */
int ring_reap(struct ring_control *control, int fd, uint32_t but_place);

/* Slots that any reader holds. */
uint64_t ring_holds(struct ring_control *control);

/* The same, and sets *seen to the sequence that all readers have passed; UINT64_MAX without
 * readers. */
uint64_t ring_holds_and_seen(struct ring_control *control, uint64_t *seen);

/* How often a writer, and a reader without frames, check whether their segment was deleted. */
#define RING_DELETION_PERIOD UINT64_C(250000000)

/* Wakes readers that wait for others to hold fewer slots, after a hold was cleared. A system call
 * only if there are any. */
void ring_wake_blocked(struct ring_control *control);

/* Clears the holds, sleeper bit, pause and bell of a place. The caller holds the place's lock. */
void ring_place_clear(struct ring_control *control, uint32_t place);

int ring_writer_open(edge_ring_writer **out, const char *name, uint32_t kind,
                     const edge_ring_config *config);
int ring_reader_open(edge_ring_reader **out, const char *name, uint32_t kind, uint32_t flags,
                     edge_bell *bell, uint32_t tag);

/* Creates a reader that takes ownership of `mapping`. On error the caller still owns it. */
int ring_reader_attach(edge_ring_reader **out, const struct ring_mapping *mapping, edge_bell *bell,
                       uint32_t tag);

/* Returns the RING_KIND_* of the reader's ring. */
uint32_t ring_reader_kind(const edge_ring_reader *reader);

const struct ring_mapping *ring_reader_mapping(const edge_ring_reader *reader);

/* Writes `name` and `suffix` to `full`. Returns 0, or -EDGE_E_NAME if they are too long. */
int ring_name_with(char full[SHM_NAME_MAX + 1], const char *name, const char *suffix);

/* Copies a record of `bytes` out of a slot and validates the copy. Absent parts are zeroed. Returns
 * 0 or -EBADMSG. */
int result_unpack(edge_result *result, const void *data, uint64_t bytes);
int measurements_unpack(edge_measurements *measurements, const void *data, uint64_t bytes);

#endif

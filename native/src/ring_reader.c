/* ring_reader.c - the reader side of a ring: open, take, wait and release. */
#include "bell_segment.h"
#include "futex.h"
#include "ring_layout.h"

#include <errno.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

/* How often a reader without room checks whether dead readers hold slots, in nanoseconds. */
#define REAP_PERIOD UINT64_C(100000000)
#define OPEN_FLAGS ((uint32_t)(EDGE_RING_ANY_USER | EDGE_RING_NO_PREFAULT))

/* The longest sleep before a blocked reader checks the holds again. A reader that died, or has an
 * older library, sends no wake-up. */
#define BLOCKED_SLICE UINT64_C(20000000)

/* How often a new reader tries all places, and its pause after each round. */
#define PLACE_ROUNDS 5
#define PLACE_RETRY_NS 1000000

/* How often take() tries a newer frame if the newest one is overwritten before it is held. */
#define LATEST_RETRIES 64

/* A wait with a longer timeout has no end, because its end might overflow. */
#define LONGEST_TIMEOUT (UINT64_MAX / 2)
#define NO_END UINT64_MAX

struct edge_ring_reader {
    struct shm_guard guard;
    struct ring_mapping at;
    uint32_t place;
    uint64_t seen;
    uint64_t overruns;
    enum edge_take mode; /* of the last take() */
    edge_ns reaped;
    edge_ns next_deletion_check;
    int abandoned;
    edge_word refs[EDGE_RING_SLOTS_MAX]; /* views of each slot in this process */
    edge_long held[EDGE_RING_SLOTS_MAX]; /* sequence of the frame they view */
};

int edge_ring_open(edge_ring_reader **out, const char *name, uint32_t flags, edge_bell *bell,
                   uint32_t tag)
{
    return ring_reader_open(out, name, RING_KIND_FRAMES, flags, bell, tag);
}

uint32_t ring_reader_kind(const edge_ring_reader *reader)
{
    return reader->at.header.kind;
}

const struct ring_mapping *ring_reader_mapping(const edge_ring_reader *reader)
{
    return &reader->at;
}

/* Retries, because a place whose lock a reaper holds becomes free a moment later. */
static int take_place(edge_ring_reader *reader)
{
    for (int round = 0; round < PLACE_ROUNDS; round++) {
        for (uint32_t place = 0; place < EDGE_RING_READERS_MAX; place++) {
            int error = shm_lock(reader->at.fd, RING_PLACE_LOCK(place));
            if (error == 0) {
                reader->place = place;
                return 0;
            }
            if (error != -EAGAIN) {
                return error;
            }
        }
        struct timespec moment = {.tv_nsec = PLACE_RETRY_NS};
        nanosleep(&moment, NULL);
    }
    return -EDGE_E_READERS;
}

/* The sequence before the oldest frame from which the ring has no gaps. */
static uint64_t before_oldest(const edge_ring_reader *reader)
{
    const struct ring_state *state = reader->at.state;
    uint64_t sequence = order_head_read(&state->head);
    for (uint32_t i = 0; i < reader->at.header.slots && sequence > 0; i++, sequence--) {
        uint64_t entry = plain_long(&state->trail[sequence % RING_TRAIL]);
        uint32_t slot = entry & RING_SLOT_MASK;
        if (entry >> RING_SLOT_BITS != sequence || slot >= reader->at.header.slots ||
            order_generation_check(&state->slot[slot].generation) != sequence) {
            break;
        }
    }
    return sequence;
}

static void join(edge_ring_reader *reader, const edge_bell *bell, uint32_t tag)
{
    struct ring_control *control = reader->at.control;
    struct ring_place *place = &control->place[reader->place];
    ring_place_clear(control, reader->place); /* a dead reader may have left state */
    reader->seen = before_oldest(reader);
    order_seen_publish(&place->seen, reader->seen);
    uint32_t serial = plain_word(&place->bell_serial); /* even, by ring_place_clear() */
    if (bell != NULL) {
        memcpy(place->bell_name, bell_name(bell), sizeof place->bell_name);
        plain_set_word(&place->bell_tag, tag);
        order_bell_publish(&place->bell_serial, serial + 1);
    }
    order_place_join(&control->places, UINT32_C(1) << reader->place);
}

int ring_reader_attach(edge_ring_reader **out, const struct ring_mapping *mapping, edge_bell *bell,
                       uint32_t tag)
{
    edge_ring_reader *reader = calloc(1, sizeof *reader);
    if (reader == NULL) {
        return -ENOMEM;
    }
    reader->at = *mapping;
    int error = shm_guard_open(&reader->guard);
    error = error != 0 ? error : take_place(reader);
    if (error != 0) {
        shm_guard_close(&reader->guard);
        free(reader);
        return error;
    }
    join(reader, bell, tag);
    *out = reader;
    return 0;
}

int ring_reader_open(edge_ring_reader **out, const char *name, uint32_t kind, uint32_t flags,
                     edge_bell *bell, uint32_t tag)
{
    char path[SHM_PATH_MAX];
    if (out == NULL || name == NULL || (flags & ~OPEN_FLAGS) != 0 ||
        (bell != NULL && tag >= EDGE_BELL_TAGS)) {
        return -EINVAL;
    }
    int error = shm_path(path, "ring", name);
    if (error != 0) {
        return error;
    }
    uint64_t bytes;
    int fd = shm_open_named(path, (flags & EDGE_RING_ANY_USER) != 0, &bytes);
    if (fd < 0) {
        return fd;
    }
    struct ring_header header;
    struct ring_mapping mapping = {.fd = fd};
    error = ring_header_read(fd, bytes, kind, &header);
    enum ring_access mode = flags & EDGE_RING_NO_PREFAULT ? RING_READ_WITHOUT_PREFAULT : RING_READ;
    error = error != 0 ? error : ring_map(&mapping, fd, &header, mode);
    if (error == 0 && (order_flags_read(&mapping.state->flags) & RING_STALE) != 0) {
        /* The segment is about to be replaced. */
        error = -ENOENT;
    }
    if (error == 0 && order_head_read(&mapping.state->head) >= RING_SEQUENCE_MAX) {
        error = -EDGE_E_HEADER;
    }
    error = error != 0 ? error : ring_reader_attach(out, &mapping, bell, tag);
    if (error != 0) {
        ring_unmap(&mapping);
    }
    return error;
}

/* Whether all readers together leave the writer one slot besides the newest and those it has begun,
 * so that it never waits. Of two readers that try at once, both may fail, but never both
 * succeed. */
static int leaves_room(edge_ring_reader *reader, uint64_t bit)
{
    const struct ring_header *header = &reader->at.header;
    uint64_t all = ring_holds(reader->at.control) | bit;
    if (all == bit) {
        return 1; /* the common case; counting bits is slower */
    }
    uint64_t own = plain_long(&reader->at.control->place[reader->place].holds) | bit;
    return (uint32_t)__builtin_popcountll(own) <= header->max_holds &&
           (uint32_t)__builtin_popcountll(all) <= header->slots - 1 - header->max_begun;
}

static int room(edge_ring_reader *reader, uint64_t bit)
{
    if (leaves_room(reader, bit)) {
        return 1;
    }
    edge_ns now = clock_coarse();
    if (now - reader->reaped < REAP_PERIOD) {
        return 0;
    }
    reader->reaped = now;
    return ring_reap(reader->at.control, reader->at.fd, reader->place) > 0 &&
           leaves_room(reader, bit);
}

/* 1: frame `sequence` is held and described in *frame. 0: it was overwritten. Or -errno. */
static int hold(edge_ring_reader *reader, uint64_t sequence, edge_frame *frame)
{
    const struct ring_header *header = &reader->at.header;
    const struct ring_state *state = reader->at.state;
    uint64_t entry = plain_long(&state->trail[sequence % RING_TRAIL]);
    uint32_t slot = entry & RING_SLOT_MASK;
    if (entry >> RING_SLOT_BITS != sequence) {
        return 0;
    }
    if (slot >= header->slots) {
        return -EBADMSG;
    }
    edge_long *holds = &reader->at.control->place[reader->place].holds;
    const struct ring_slot *found = &state->slot[slot];
    uint64_t bit = UINT64_C(1) << slot;
    if (plain_word(&reader->refs[slot]) != 0) {
        /* The frame changed slots while held, which a correct writer never does. */
        return -EBADMSG;
    }
    /* Checked before the hold, so that a reader without room never takes the writer's slot even
     * briefly, and after it, because other readers race with this one. */
    if (!room(reader, bit)) {
        return -EDGE_E_HOLDS;
    }
    order_hold_set(holds, bit);
    if (order_generation_check(&found->generation) != sequence) {
        order_hold_clear(holds, bit);
        return 0;
    }
    if (!leaves_room(reader, bit)) {
        order_hold_clear(holds, bit);
        return -EDGE_E_HOLDS;
    }
    *frame = (edge_frame){
        .data = reader->at.base + header->frames_offset + slot * header->slot_stride,
        .bytes = found->bytes,
        .capture_mono_ns = found->capture_mono_ns,
        .capture_utc_ns = found->capture_utc_ns,
        .width = found->width,
        .height = found->height,
        .stride = found->stride,
        .format = found->format,
        .colour_space = found->colour_space,
        .colour_range = found->colour_range,
        .frame_rate_mhz = found->frame_rate_mhz,
        .qp = found->qp,
        .sequence = sequence,
        .epoch = found->epoch,
        .slot = slot,
    };
    if (frame->bytes > header->slot_bytes) {
        order_hold_clear(holds, bit);
        return -EBADMSG;
    }
    plain_set_long(&reader->held[slot], sequence);
    atomic_store_explicit(&reader->refs[slot], 1, memory_order_release);
    return 1;
}

/* Returns the segment's flags. One that was deleted and has no writer is stale, although nobody has
 * marked it: the next writer cannot find it. */
static uint32_t read_flags(edge_ring_reader *reader)
{
    edge_ns now = clock_coarse();
    if (!reader->abandoned && now >= reader->next_deletion_check) {
        int fd = reader->at.fd;
        reader->next_deletion_check = now + RING_DELETION_PERIOD;
        reader->abandoned = shm_deleted(fd) && !shm_locked(fd, RING_WRITER_LOCK);
    }
    uint32_t flags = order_flags_read(&reader->at.state->flags);
    return reader->abandoned ? flags | RING_STALE : flags;
}

/* The result of take() and wait() when there is no unseen frame. */
static int nothing_left(edge_ring_reader *reader)
{
    uint32_t flags = read_flags(reader);
    if (flags == 0 || order_head_read(&reader->at.state->head) > reader->seen) {
        return 0;
    }
    return flags & RING_ENDED ? -EDGE_E_ENDED : -ESTALE;
}

static int usable(const edge_ring_reader *reader)
{
    if (reader == NULL) {
        return -EINVAL;
    }
    return shm_guard_forked(&reader->guard) ? -EDGE_E_FORKED : 0;
}

static void publish_seen(edge_ring_reader *reader)
{
    struct ring_control *control = reader->at.control;
    order_seen_publish(&control->place[reader->place].seen, reader->seen);
    if (plain_word(&control->paced)) {
        order_wake_bump(&control->taken);
        if (order_sleepers_read(&control->waiting) != 0) {
            futex_wake_all(&control->taken);
        }
    }
}

int edge_ring_take(edge_ring_reader *reader, enum edge_take mode, edge_frame *frames, uint32_t n)
{
    int error = usable(reader);
    if (error != 0 || frames == NULL || n == 0) {
        return error != 0 ? error : -EINVAL;
    }
    reader->mode = mode;
    uint64_t head = order_head_read(&reader->at.state->head);
    if (head <= reader->seen) {
        return nothing_left(reader);
    }
    if (head >= RING_SEQUENCE_MAX) {
        return -EBADMSG; /* iterating up to it might never end */
    }
    if (mode == EDGE_TAKE_LATEST) {
        /* If the newest frame is overwritten meanwhile, a newer one exists. */
        int got = hold(reader, head, frames);
        for (int tries = 0; tries < LATEST_RETRIES && got == 0; tries++) {
            head = order_head_read(&reader->at.state->head);
            got = hold(reader, head, frames);
        }
        /* edge_ring_wanted() may have discarded it while this reader was joining. */
        int is_discarded = got == 0 && order_head_read(&reader->at.state->head) == head;
        if (got > 0 || got == -EBADMSG || is_discarded) {
            reader->seen = head;
            publish_seen(reader);
        }
        return got;
    }
    uint32_t slots = reader->at.header.slots;
    uint64_t next = reader->seen + 1;
    if (head - reader->seen > slots) {
        reader->overruns += head - slots - reader->seen;
        next = head - slots + 1;
    }
    uint32_t taken = 0;
    int got = 0;
    for (; next <= head && taken < n; next++) {
        got = hold(reader, next, &frames[taken]);
        if (got == -EBADMSG && taken == 0) {
            reader->seen = next; /* otherwise it would block all later frames */
        }
        if (got < 0) {
            break;
        }
        taken += (uint32_t)got;
        reader->overruns += got == 0;
        reader->seen = next;
    }
    publish_seen(reader);
    return taken == 0 && got < 0 ? got : (int)taken;
}

int edge_ring_skip(edge_ring_reader *reader, uint64_t sequence)
{
    int error = usable(reader);
    if (error == 0 && sequence > reader->seen) {
        reader->seen = sequence;
        publish_seen(reader);
    }
    return error;
}

int edge_ring_pause(edge_ring_reader *reader, edge_ns after_mono_ns, edge_ns before_mono_ns)
{
    int error = usable(reader);
    if (error == 0) {
        /* A writer that reads between these two stores errs about one frame at most. */
        struct ring_place *place = &reader->at.control->place[reader->place];
        plain_set_long(&place->pause_after, after_mono_ns);
        plain_set_long(&place->pause_before, before_mono_ns);
    }
    return error;
}

int edge_ring_skip_paused(edge_ring_reader *reader)
{
    int error = usable(reader);
    if (error != 0) {
        return error;
    }
    uint64_t last = plain_long(&reader->at.control->place[reader->place].last_paused);
    if (last <= reader->seen || last - reader->seen > INT_MAX ||
        last > order_head_read(&reader->at.state->head)) {
        return 0;
    }

    int skipped = (int)(last - reader->seen);
    reader->seen = last;
    publish_seen(reader);
    return skipped;
}

static int viewed(const edge_ring_reader *reader, const edge_frame *frame)
{
    return frame->slot < reader->at.header.slots && plain_word(&reader->refs[frame->slot]) != 0 &&
           plain_long(&reader->held[frame->slot]) == frame->sequence;
}

uint32_t edge_ring_chroma_offset(const edge_ring_reader *reader, const edge_frame *frame)
{
    if (usable(reader) != 0 || frame == NULL || !viewed(reader, frame)) {
        return 0;
    }
    const struct ring_slot *slot = &reader->at.state->slot[frame->slot];
    return slot->chroma_epoch == frame->epoch ? slot->chroma_offset : 0;
}

int edge_ring_detections(const edge_ring_reader *reader, const edge_frame *frame,
                         edge_detection *items, uint32_t n)
{
    int error = usable(reader);
    if (error != 0 || frame == NULL || items == NULL || !viewed(reader, frame)) {
        return error != 0 ? error : -EINVAL;
    }
    const struct ring_slot *slot = &reader->at.state->slot[frame->slot];
    /* Read once, because another process can change it after the check. */
    uint32_t stored = *(const volatile uint32_t *)&slot->detections;
    uint64_t offset = ring_detections_offset(&reader->at.header, frame->slot);
    if (stored == 0 || stored > EDGE_RING_DETECTIONS_MAX + 1 || offset == 0 ||
        slot->detections_epoch != frame->epoch) {
        return -ENODATA;
    }

    uint32_t count = stored - 1 < n ? stored - 1 : n;
    memcpy(items, reader->at.base + offset, count * sizeof *items);
    for (uint32_t i = 0; i < count; i++) {
        items[i].label[sizeof items[i].label - 1] = '\0';
    }
    return (int)count;
}

int edge_ring_retain(edge_ring_reader *reader, const edge_frame *frame)
{
    int error = usable(reader);
    if (error != 0 || frame == NULL || !viewed(reader, frame)) {
        return error != 0 ? error : -EINVAL;
    }
    atomic_fetch_add_explicit(&reader->refs[frame->slot], 1, memory_order_relaxed);
    return 0;
}

int edge_ring_release(edge_ring_reader *reader, const edge_frame *frames, uint32_t n)
{
    int error = usable(reader);
    if (error != 0 || (frames == NULL && n != 0)) {
        return error != 0 ? error : -EINVAL;
    }
    for (uint32_t i = 0; i < n; i++) {
        if (!viewed(reader, &frames[i])) {
            error = -EINVAL;
        } else if (order_refs_drop(&reader->refs[frames[i].slot])) {
            order_hold_clear(&reader->at.control->place[reader->place].holds,
                             UINT64_C(1) << frames[i].slot);
            ring_wake_blocked(reader->at.control);
        }
    }
    return error;
}

/* Whether the next take(), in the mode of the last one, has room for a frame. `head` is unseen. */
static int may_take(edge_ring_reader *reader, uint64_t head)
{
    uint64_t sequence = head;
    if (reader->mode == EDGE_TAKE_NEXT) {
        uint32_t slots = reader->at.header.slots;
        sequence = head - reader->seen > slots ? head - slots + 1 : reader->seen + 1;
    }
    uint64_t entry = plain_long(&reader->at.state->trail[sequence % RING_TRAIL]);
    uint32_t slot = entry & RING_SLOT_MASK;
    /* take() skips a frame that is overwritten or invalid. */
    return entry >> RING_SLOT_BITS != sequence || slot >= reader->at.header.slots ||
           room(reader, UINT64_C(1) << slot);
}

/* Sleeps until another reader may have released a slot, for at most `longest`. Returns whether a
 * signal interrupted it. */
static int sleep_blocked(edge_ring_reader *reader, edge_ns longest)
{
    struct ring_control *control = reader->at.control;
    uint32_t bit = UINT32_C(1) << reader->place;
    uint32_t word = order_word_check(&control->released);
    int interrupted = 0;
    order_sleeper_set(&control->blocked, bit);
    if (!may_take(reader, order_head_read(&reader->at.state->head))) {
        edge_ns slice = longest < BLOCKED_SLICE ? longest : BLOCKED_SLICE;
        interrupted = futex_sleep(&control->released, word, slice);
    }
    plain_clear_bits(&control->blocked, bit);
    return interrupted;
}

int edge_ring_wait(edge_ring_reader *reader, edge_ns timeout)
{
    int error = usable(reader);
    if (error != 0) {
        return error;
    }
    struct ring_control *control = reader->at.control;
    const struct ring_state *state = reader->at.state;
    edge_ns end = timeout > LONGEST_TIMEOUT ? NO_END : clock_now() + timeout;
    for (;;) {
        uint32_t word = order_word_check(&state->word);
        uint64_t head = order_head_read(&state->head);
        int unseen = head > reader->seen;
        if (unseen) {
            uint64_t own = plain_long(&control->place[reader->place].holds);
            if ((uint32_t)__builtin_popcountll(own) >= reader->at.header.max_holds) {
                return -EDGE_E_HOLDS;
            }
            if (may_take(reader, head)) {
                return 1;
            }
        }
        error = unseen ? 0 : nothing_left(reader);
        if (error != 0) {
            return error;
        }
        edge_ns now = end == NO_END ? 0 : clock_now();
        if (now >= end) {
            return 0;
        }
        if (unseen) {
            if (sleep_blocked(reader, end - now)) {
                return 0;
            }
            continue;
        }
        uint32_t bit = UINT32_C(1) << reader->place;
        order_sleeper_set(&control->sleepers, bit);
        int interrupted = 0;
        if (order_word_check(&state->word) == word) {
            interrupted = futex_sleep(&state->word, word, end == NO_END ? NO_END : end - now);
        }
        plain_clear_bits(&control->sleepers, bit);
        if (interrupted) {
            return 0;
        }
    }
}

int edge_ring_get_info(edge_ring_reader *reader, edge_ring_info *info)
{
    int error = usable(reader);
    if (error != 0 || info == NULL) {
        return error != 0 ? error : -EINVAL;
    }
    const struct ring_header *header = &reader->at.header;
    uint32_t flags = read_flags(reader);
    struct ring_control *control = reader->at.control;
    uint64_t holds = order_holds_scan(&control->place[reader->place].holds);
    *info = (edge_ring_info){
        .sequence = order_head_read(&reader->at.state->head),
        .seen = reader->seen,
        .overruns = reader->overruns,
        .slot_bytes = header->slot_bytes,
        .slots = header->slots,
        .max_holds = header->max_holds,
        .holding = (uint32_t)__builtin_popcountll(holds),
        .readers = (uint32_t)__builtin_popcount(order_places_scan(&control->places)),
        .epoch = plain_word(&reader->at.state->epoch),
        .ended = (flags & RING_ENDED) != 0,
        .stale = (flags & RING_STALE) != 0,
        .writer = (uint32_t)shm_locked(reader->at.fd, RING_WRITER_LOCK),
    };
    return 0;
}

void edge_ring_reader_close(edge_ring_reader *reader)
{
    if (reader == NULL) {
        return;
    }
    if (!shm_guard_forked(&reader->guard)) {
        ring_place_clear(reader->at.control, reader->place);
    }
    ring_unmap(&reader->at);
    shm_guard_close(&reader->guard);
    free(reader);
}

/* ring_segment.c - creates a writer's segment, reuses a dead writer's, or moves to a new one. */
#include "ring_writer.h"

#include <errno.h>
#include <string.h>
#include <unistd.h>

#define RECOVERY_RETRY_PERIOD UINT64_C(2000000000)
#define READERS_FOLLOW_PERIOD UINT64_C(3000000000)

static int make(struct ring_mapping *made, const struct ring_header *header, uint32_t mode)
{
    int fd = shm_create(header->segment_bytes, mode);
    if (fd < 0) {
        return fd;
    }
    int error = shm_lock(fd, RING_WRITER_LOCK);
    error = error != 0 ? error : ring_map(made, fd, header, RING_WRITE);
    if (error != 0) {
        close(fd);
    }
    return error;
}

int writer_make_segment(edge_ring_writer *writer, const struct ring_header *header)
{
    struct ring_mapping old = writer->at;
    struct ring_mapping made;
    int error = make(&made, header, writer->mode);
    if (error != 0) {
        return error;
    }
    plain_set_long(&made.state->head, writer->head);
    plain_set_long(&made.state->tail, writer->head); /* it has no packets yet */
    plain_set_word(&made.state->epoch, writer->epoch);
    struct ring_header *shared = (void *)made.base;
    *shared = *header;
    order_magic_publish(&shared->magic, RING_MAGIC);
    if (old.fd < 0 || shm_deleted(old.fd)) {
        error = shm_publish(made.fd, writer->path);
        if (error == 0 && old.base != NULL) {
            order_flags_set(&old.state->flags, RING_STALE);
        }
    } else {
        /* Mark the old segment first. If this process dies in between, the name still refers to the
         * old segment, and its next writer clears the mark. */
        if (old.base != NULL) {
            order_flags_set(&old.state->flags, RING_STALE);
        }
        error = shm_replace(made.fd, writer->path, writer->next_path);
        if (error != 0 && old.base != NULL) {
            plain_clear_bits(&old.state->flags, RING_STALE);
        }
    }
    if (error != 0) {
        ring_unmap(&made);
        return error;
    }
    if (old.base != NULL) {
        writer_wake(writer);
        writer_retire_bells(writer);
    }
    if (writer->begun != 0) { /* the caller, or a driver, is writing to these slots */
        writer->recovery.deleted = old;
        writer->recovery.begun = writer->begun;
    } else {
        ring_unmap(&old);
    }
    writer->at = made;
    writer->head_slot = EDGE_RING_SLOTS_MAX;
    memset(writer->in_slot, 0, sizeof writer->in_slot);
    return 0;
}

void writer_recover(edge_ring_writer *writer, edge_ns now)
{
    struct writer_recovery *recovery = &writer->recovery;
    if (now < recovery->next_check || recovery->begun != 0) {
        return;
    }
    recovery->next_check = now + RING_DELETION_PERIOD;
    if (!shm_deleted(writer->at.fd)) {
        return;
    }
    uint32_t places = order_places_scan(&writer->at.control->places);
    struct ring_header header = writer->at.header;

    /* Another writer may have taken the name. It keeps it for as long as it lives. */
    int error = ring_unlink_paths(writer->path, writer->next_path);
    if (error == 0 || error == -ENOENT) {
        error = writer_make_segment(writer, &header);
    }
    if (error != 0) {
        recovery->next_check = now + RECOVERY_RETRY_PERIOD;
        return;
    }
    recovery->head = writer->head;
    recovery->readers = (uint32_t)__builtin_popcount(places);
    recovery->expected_until = now + READERS_FOLLOW_PERIOD;
}

void writer_carry_frame(edge_ring_writer *writer, uint32_t slot, uint64_t bytes)
{
    struct writer_recovery *recovery = &writer->recovery;
    if ((recovery->begun >> slot & 1) == 0) {
        return;
    }
    const struct ring_header *header = &writer->at.header;
    uint64_t offset = header->frames_offset + (uint64_t)slot * header->slot_stride;
    memcpy(writer->at.base + offset, recovery->deleted.base + offset, (size_t)bytes);
    if (writer->detections[slot] != 0) {
        offset = ring_detections_offset(header, slot);
        memcpy(writer->at.base + offset, recovery->deleted.base + offset, RING_DETECTIONS_BYTES);
    }

    recovery->begun &= ~(UINT64_C(1) << slot);
    if (recovery->begun == 0) {
        ring_unmap(&recovery->deleted);
    }
}

/* Repairs the state that a previous writer left, possibly in the middle of a commit. */
static int adopt(edge_ring_writer *writer)
{
    struct ring_state *state = writer->at.state;
    uint64_t head = order_head_read(&state->head);
    if (head >= RING_SEQUENCE_MAX) {
        return -EDGE_E_HEADER;
    }
    writer->head = head;
    writer->head_slot = EDGE_RING_SLOTS_MAX;
    for (uint32_t slot = 0; slot < writer->at.header.slots; slot++) {
        uint64_t sequence = order_generation_check(&state->slot[slot].generation);
        if (sequence > head || (sequence != 0 && head - sequence >= RING_TRAIL)) {
            /* Written but never published, so the first new frame reuses its sequence. */
            order_generation_mark(&state->slot[slot].generation);
            sequence = 0;
        }
        writer->in_slot[slot] = sequence;
        if (sequence != 0 && sequence == head) {
            writer->head_slot = slot;
        }
    }
    writer->epoch = plain_word(&state->epoch) + 1;
    plain_set_word(&state->epoch, writer->epoch);
    plain_set_word(&state->flags, 0);
    return 0;
}

static int fits(const struct ring_header *found, const struct ring_header *wanted)
{
    if (ring_detections_offset(wanted, 0) != 0 && ring_detections_offset(found, 0) == 0) {
        return 0;
    }
    return found->slots == wanted->slots && found->slot_bytes >= wanted->slot_bytes &&
           found->max_holds == wanted->max_holds && found->max_begun == wanted->max_begun;
}

/* The readers have paused for the last writer's frames, and want the first one of a new epoch. */
static void end_pauses(struct ring_control *control)
{
    for (int i = 0; i < EDGE_RING_READERS_MAX; i++) {
        plain_set_long(&control->place[i].pause_before, 0);
    }
}

/* Takes over the existing segment of this name. -EAGAIN if it was removed meanwhile. */
static int take_over(edge_ring_writer *writer, const struct ring_header *wanted)
{
    uint64_t bytes;
    int fd = shm_open_named(writer->path, 0, &bytes);
    if (fd < 0) {
        return fd == -ENOENT ? -EAGAIN : fd;
    }
    writer->at.fd = fd;
    int error = shm_lock(fd, RING_WRITER_LOCK);
    if (error != 0) {
        return error == -EAGAIN ? -EDGE_E_WRITER : error;
    }
    if (!shm_names(writer->path, fd)) {
        return -EAGAIN;
    }
    struct ring_header found;
    error = ring_header_read(fd, bytes, wanted->kind, &found);
    error = error != 0 ? error : ring_map(&writer->at, fd, &found, RING_WRITE);
    error = error != 0 ? error : adopt(writer);
    if (error == 0 && fits(&found, wanted) && shm_set_mode(fd, writer->mode) == 0) {
        ring_reap(writer->at.control, fd, EDGE_RING_READERS_MAX);
        end_pauses(writer->at.control);
        writer_wake(writer);
        return 0;
    }
    if (error != 0) {
        /* The segment is corrupt, so not even its last sequence can be trusted. */
        writer->head = 0;
        writer->epoch = 1;
    }
    return writer_make_segment(writer, wanted);
}

int writer_find_segment(edge_ring_writer *writer, const struct ring_header *header)
{
    /* A retry means that another process won a race. Give up if the name keeps changing. */
    for (int round = 0; round < 100; round++) {
        writer->head = 0;
        writer->epoch = 1;
        int error = take_over(writer, header);
        if (error == -EAGAIN) {
            ring_unmap(&writer->at);
            error = writer_make_segment(writer, header);
        }
        if (error == 0) {
            /* A writer that was killed while replacing its segment may have left this file. */
            unlink(writer->next_path);
        }
        if (error != -EEXIST) {
            return error;
        }
    }
    return -EDGE_E_WRITER;
}

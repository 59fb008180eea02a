/* ring.h - a shared-memory frame ring with one writer and up to 32 readers on one machine.
 *
 * A ring has a name and a few slots. The writer begins a slot, fills it in place and commits it.
 * Readers take frames and release them. Frames are never copied, and a slot is never overwritten
 * while a reader holds it. The writer does not wait for readers: a slow reader loses the oldest
 * frames and sees a gap in the sequence numbers.
 *
 * Crash recovery: when a process dies, the kernel drops the locks that identify it as the writer or
 * a reader, and the next begin() or take() frees its slots. The next writer continues with the next
 * sequence number and a higher epoch.
 *
 * Resizing: a frame larger than the slots moves the ring to a new segment with the same name.
 * Readers receive the remaining frames, then -ESTALE, and must reopen the ring.
 *
 * Deletion: if another process deletes the ring's file, as systemd-logind does at a logout, begin()
 * moves the ring in the same way within 0.25 s. Begun frames stay valid, and sequence numbers and
 * the epoch continue. This needs room for both segments; until then the ring keeps its readers, and
 * cannot be opened. Readers of a deleted ring without a writer get -ESTALE from their next calls.
 * Beyond what each function states: begin() and an empty take() check the file four times a second,
 * commit() copies a frame that was begun before the move, and wait_taken() gives the readers 3 s to
 * follow. If another writer has taken the name, a larger frame gives -EDGE_E_WRITER.
 *
 * Threads: use a writer from one thread at a time, and likewise a reader's open, take, wait and
 * close. Any thread may call edge_ring_release() and edge_ring_retain(). take, release, retain and
 * abort may be called from a signal handler on the handle's thread.
 *
 * fork(): every call on an inherited handle returns -EDGE_E_FORKED. The child also keeps the
 * parent's locks alive until it exits, calls exec() or closes the handles, so spawn workers
 * instead.
 *
 * Trust: all users who can write the segment (mode 0600 by default) must trust each other. Any of
 * them can truncate it, which kills the processes that use it with SIGBUS.
 *
 * Names have 1 to 63 characters of [a-z0-9._-]. A NULL pointer returns -EINVAL unless stated
 * otherwise.
 */
#ifndef EDGESDK_RING_H
#define EDGESDK_RING_H

#include <edgesdk/bell.h>
#include <edgesdk/edgesdk.h>
#include <edgesdk/results.h>

#ifdef __cplusplus
extern "C" {
#endif

/* cffi: begin */
#define EDGE_RING_SLOTS_MIN 3
#define EDGE_RING_SLOTS_MAX 64
#define EDGE_RING_READERS_MAX 32
#define EDGE_RING_DETECTIONS_MAX 256

/* Pixel formats. NV12, NV21 and I420 have height * 3 / 2 rows of `stride` bytes (I420 chroma rows
 * have stride / 2 bytes). Their planes are contiguous, unless edge_ring_set_chroma_offset() is
 * used. YUYV has two bytes per pixel, and JPEG has no stride. */
enum edge_format {
    EDGE_FORMAT_BGR = 1,
    EDGE_FORMAT_RGB = 2,
    EDGE_FORMAT_GRAY = 3,
    EDGE_FORMAT_NV12 = 4,
    EDGE_FORMAT_I420 = 5,
    EDGE_FORMAT_JPEG = 6,
    EDGE_FORMAT_NV21 = 7,
    EDGE_FORMAT_YUYV = 8
};
enum edge_colour_space {
    EDGE_COLOUR_UNKNOWN = 0,
    EDGE_COLOUR_BT601 = 1,
    EDGE_COLOUR_BT709 = 2,
    EDGE_COLOUR_BT2020 = 3,
    EDGE_COLOUR_SRGB = 4
};
enum edge_colour_range { EDGE_RANGE_UNKNOWN = 0, EDGE_RANGE_LIMITED = 1, EDGE_RANGE_FULL = 2 };

/* A frame descriptor, filled in by begin() and take(). `data` points into the segment. It is
 * writable from begin() until commit() or abort(), and read-only from take() until release(). The
 * writer sets the fields from `bytes` to `qp` before commit(); 0 (for qp, -1) means unknown.
 * Readers receive the fields unchanged. A node estimates a capture time that is unknown. */
typedef struct edge_frame {
    void *data;
    uint64_t bytes;           /* size of data; at most the size passed to begin() */
    uint64_t capture_mono_ns; /* CLOCK_MONOTONIC */
    uint64_t capture_utc_ns;  /* since the Unix epoch */
    uint32_t width;           /* pixels */
    uint32_t height;          /* pixels */
    uint32_t stride;          /* bytes per row of the first plane */
    uint32_t format;          /* enum edge_format */
    uint32_t colour_space;    /* enum edge_colour_space */
    uint32_t colour_range;    /* enum edge_colour_range */
    uint32_t frame_rate_mhz;  /* frames per 1,000 seconds */
    int32_t qp;               /* mean quantisation parameter of the codec, -1 unknown */
    uint64_t sequence;        /* from 1; set by commit() */
    uint32_t epoch;           /* number of the ring's writer, from 1; set by commit() */
    uint32_t slot;            /* internal; do not modify */
} edge_frame;

/* Only slot_bytes is required. Zero selects the default for the other fields. */
typedef struct edge_ring_config {
    uint64_t slot_bytes; /* size of the largest expected frame; a larger one moves the ring */
    uint32_t slots;      /* 3 to 64; 0 means 4. Use FPS x seconds that a frame is held + 2 */
    uint32_t max_holds;  /* frames one reader may hold at a time; 0 means slots - 1 - max_begun */
    uint32_t max_begun;  /* concurrently begun frames (e.g. queued driver buffers); 0 means 1 */
    uint32_t mode;       /* permissions, a subset of 0660; 0 means 0600 */
} edge_ring_config;

typedef struct edge_ring_writer edge_ring_writer;
typedef struct edge_ring_reader edge_ring_reader;

/* Opens the ring `name` for writing. The caller must close *out.
 *
 * A segment left by a previous writer is reused if it matches `config`: it gets the new mode, and
 * its readers stay attached. A segment that does not match is replaced, and sequence numbers
 * continue. A corrupt segment is replaced, and sequence numbers restart at 1. Allocates memory and
 * prefaults the segment (slots x (slot_bytes + 16 KiB) in /dev/shm), which takes milliseconds.
 *
 * Errors: -EDGE_E_WRITER if another writer is alive, -EDGE_E_OWNER if the name belongs to another
 * user, -EINVAL for an invalid config, -ENOSPC if /dev/shm is full, -EDGE_E_NAME, -ENOMEM, -EMFILE.
 */
EDGE_API int edge_ring_create(edge_ring_writer **out, const char *name,
                              const edge_ring_config *config);

/* Returns 1 if a reader wants the frame that was captured at `capture_mono_ns` (0: now), and 0 if
 * the writer may leave it out. Ask for each frame of the sensor. A reader wants every frame unless
 * it has called edge_ring_pause(). Makes no system call while the ring has readers.
 *
 * Without readers it returns 0, discards the ring's frames, which would be old when one comes, and
 * checks every 2 s whether the ring's file was deleted. */
EDGE_API int edge_ring_wanted(edge_ring_writer *writer, edge_ns capture_mono_ns);

/* Begins a frame of at most `bytes`. Sets frame->data and frame->bytes, qp to -1, and the other
 * properties to 0. Does not block, but a frame larger than the slots creates a new segment, which
 * takes milliseconds and can fail with -EBUSY (another frame is begun), -ENOSPC or -ENOMEM.
 * Other errors: -EAGAIN if readers are taking every free slot (try again); -EBUSY if max_begun
 * frames are already begun. */
EDGE_API int edge_ring_begin(edge_ring_writer *writer, uint64_t bytes, edge_frame *frame);

/* States that the chroma of a begun NV12, NV21 or I420 frame starts `offset` bytes after
 * frame->data, as when the height is padded: stride * 1088 for 1080 rows. The V plane of I420 then
 * starts offset / 4 bytes after the U plane. Returns -EINVAL if the frame was not begun, or the
 * offset is not within it. */
EDGE_API int edge_ring_set_chroma_offset(edge_ring_writer *writer, const edge_frame *frame,
                                         uint32_t offset);

/* Attaches the camera's own detections to a begun frame, for model = "camera". `count` may be 0,
 * and `items` then NULL: the frame was analysed, and has no objects. A frame without this call was
 * not analysed. A second call replaces the list.
 *
 * Boxes are in the frame's pixels, and `track_id` is ignored. Copies the first
 * EDGE_RING_DETECTIONS_MAX items, so put the best first, and returns their number. Does not block.
 * Returns -EINVAL if the frame was not begun. */
EDGE_API int edge_ring_set_detections(edge_ring_writer *writer, const edge_frame *frame,
                                      const struct edge_detection *items, uint32_t count);

/* Publishes a begun frame, sets frame->sequence and frame->epoch, and wakes waiting readers. The
 * caller must not access the data afterwards. Makes a system call only if a reader is waiting or a
 * bell is new. Returns -EINVAL if the frame was not begun or `bytes` exceeds the size passed to
 * begin(). */
EDGE_API int edge_ring_commit(edge_ring_writer *writer, edge_frame *frame);

/* Discards a begun frame without using a sequence number. Returns -EINVAL if it was not begun. */
EDGE_API int edge_ring_abort(edge_ring_writer *writer, edge_frame *frame);

/* Returns the number of this writer among the ring's writers, from 1. */
EDGE_API uint32_t edge_ring_epoch(const edge_ring_writer *writer);

/* Marks the end of the stream: readers get -EDGE_E_ENDED after the last frame. A later commit or a
 * new writer clears the mark. */
EDGE_API int edge_ring_end(edge_ring_writer *writer);

/* Blocks until every live reader has taken or skipped the newest frame. Returns 1 on success and 0
 * on timeout. It also returns 1 if there are no readers; a reader that has not yet followed the
 * ring to a new segment does not count. Use it for sources that can wait, such as files. */
EDGE_API int edge_ring_wait_taken(edge_ring_writer *writer, edge_ns timeout);

/* Closes a writer and discards its begun frames. NULL is allowed. If `unlink` is nonzero, the ring
 * is removed, and readers get the remaining frames followed by -EDGE_E_ENDED or -ESTALE. Otherwise
 * the next writer reuses the segment. */
EDGE_API void edge_ring_writer_close(edge_ring_writer *writer, int unlink);

/* Removes a ring whose writer is dead, even if it is corrupt. Its readers get -ESTALE.
 * Errors: -EDGE_E_WRITER if the writer is alive, -ENOENT if there is no such ring, -EDGE_E_OWNER.
 */
EDGE_API int edge_ring_unlink(const char *name);

#define EDGE_RING_ANY_USER 1    /* open flag: accept segments of other users; see Trust above */
#define EDGE_RING_NO_PREFAULT 2 /* open flag: map pages on their first use, for a brief look */

/* Opens the ring `name` for reading. The caller must close *out. The first take() starts at the
 * oldest frame still in the ring. If `bell` is not NULL, every commit rings it with `tag`, which
 * must be below EDGE_BELL_TAGS. The bell must outlive the reader.
 * Errors: -ENOENT if the ring does not exist (yet); -EDGE_E_READERS if it has 32 live readers;
 * -EDGE_E_MAGIC, _VERSION, _HEADER or _TRUNCATED if the segment is invalid or incompatible;
 * -EDGE_E_OWNER or -EACCES if it belongs to another user; -EDGE_E_NAME, -ENOMEM, -EMFILE. */
EDGE_API int edge_ring_open(edge_ring_reader **out, const char *name, uint32_t flags,
                            edge_bell *bell, uint32_t tag);

enum edge_take {
    EDGE_TAKE_NEXT = 0,  /* unseen frames in order, oldest first */
    EDGE_TAKE_LATEST = 1 /* only the newest frame, skipping older ones */
};

/* Takes up to `n` unseen frames and holds each until release(). Does not block. Returns the number
 * of frames, or 0 if there are none yet.
 *
 * Errors:
 *   -EDGE_E_ENDED  the writer ended the stream, and no frames remain
 *   -ESTALE        the ring moved, and no frames remain; reopen it
 *   -EDGE_E_HOLDS  frames are available, but this reader holds max_holds, or all readers
 *                  together hold every slot that the writer can spare
 *   -EBADMSG       a frame descriptor is invalid; that frame is skipped
 */
EDGE_API int edge_ring_take(edge_ring_reader *reader, enum edge_take mode, edge_frame *frames,
                            uint32_t n);

/* Returns the chroma offset of a held frame, or 0 if its writer has stated none. It is not checked
 * against the frame's size. */
EDGE_API uint32_t edge_ring_chroma_offset(const edge_ring_reader *reader, const edge_frame *frame);

/* Copies up to `n` detections of a held frame, and returns their number. Labels are terminated, but
 * nothing else is checked. Errors: -ENODATA if the frame has no list; -EINVAL if it is not held. */
EDGE_API int edge_ring_detections(const edge_ring_reader *reader, const edge_frame *frame,
                                  struct edge_detection *items, uint32_t n);

/* Tells edge_ring_wanted() that this reader needs no frame that is captured after `after_mono_ns`
 * and before `before_mono_ns`. It replaces the previous pause, and two zeros end that. The reader
 * still receives such a frame if it is published, but its bell may stay silent for it. Keep a pause
 * to a few seconds: only begin() notices that a reader has died, or that the file of a ring with
 * readers was deleted. */
EDGE_API int edge_ring_pause(edge_ring_reader *reader, edge_ns after_mono_ns,
                             edge_ns before_mono_ns);

/* Skips the frames that were committed without ringing the bell because of a pause, also those that
 * are overwritten by now. Returns their number. */
EDGE_API int edge_ring_skip_paused(edge_ring_reader *reader);

/* Skips all frames up to `sequence`, so that a reader can resume after reopening the ring. Skipping
 * backwards has no effect. */
EDGE_API int edge_ring_skip(edge_ring_reader *reader, uint64_t sequence);

/* Adds a hold to a frame that is already held, for a second view of it in this process. Returns
 * -EINVAL if it is not held. */
EDGE_API int edge_ring_retain(edge_ring_reader *reader, const edge_frame *frame);

/* Releases one hold on each of `n` frames. A slot is free once its last hold is released.
 * Thread-safe and never blocks. Returns -EINVAL if a frame was not held (for example, after a
 * double release); the other frames are still released. */
EDGE_API int edge_ring_release(edge_ring_reader *reader, const edge_frame *frames, uint32_t n);

/* Blocks until take() can return an unseen frame, in the mode of the last take(), or until
 * `timeout` expires (UINT64_MAX: no timeout). No bell is needed. Returns 1 if a frame is available,
 * and 0 on timeout or on a signal.
 *
 * It also waits while all readers together hold the maximum number of slots, so readers that hold
 * frames and wait without a timeout can deadlock each other.
 *
 * Returns immediately with -EDGE_E_ENDED or -ESTALE like take(), and with -EDGE_E_HOLDS if a frame
 * is available but this reader already holds max_holds.
 */
EDGE_API int edge_ring_wait(edge_ring_reader *reader, edge_ns timeout);

typedef struct edge_ring_info {
    uint64_t sequence;   /* of the newest frame, 0 if there was none */
    uint64_t seen;       /* the last sequence number that this reader took or skipped */
    uint64_t overruns;   /* frames lost in EDGE_TAKE_NEXT: overwritten before they were taken */
    uint64_t slot_bytes; /* capacity of one slot */
    uint32_t slots;
    uint32_t max_holds;
    uint32_t holding; /* slots this reader holds */
    uint32_t readers; /* reader entries in use, including dead readers not yet detected */
    uint32_t epoch;   /* number of writers that this ring has had */
    uint32_t ended;   /* 1: the writer ended the stream */
    uint32_t stale;   /* 1: the ring moved or was removed */
    uint32_t writer;  /* 1: a writer is alive */
} edge_ring_info;

/* Reports the state of the ring. Makes a system call to check whether the writer is alive. */
EDGE_API int edge_ring_get_info(edge_ring_reader *reader, edge_ring_info *info);

/* Closes a reader. NULL is allowed. Frames still held are released and their data is unmapped. */
EDGE_API void edge_ring_reader_close(edge_ring_reader *reader);
/* cffi: end */

#ifdef __cplusplus
}
#endif
#endif

/* results.h - analysis results for firmware: the ring NAME.results of fixed-size records.
 *
 * The agent is the writer. Any local process can be a reader, typically the camera application in
 * the loop that publishes its frames. Records are copied in and out, so readers hold nothing.
 * Otherwise it behaves like any ring (ring.h): it has up to 32 readers, a slow reader loses the
 * oldest records, and either side may crash and restart. Use a handle from one thread at a time. A
 * NULL argument returns -EINVAL unless stated otherwise.
 */
#ifndef EDGESDK_RESULTS_H
#define EDGESDK_RESULTS_H

#include <edgesdk/edgesdk.h>

#ifdef __cplusplus
extern "C" {
#endif

/* cffi: begin */
#define EDGE_RESULT_ITEMS 64
#define EDGE_RESULT_TEXT 32

/* One detected object. The bounding box is in pixels of the original frame. */
typedef struct edge_detection {
    float x1;
    float y1;
    float x2;
    float y2;
    float score;       /* 0 to 1 */
    int32_t label_id;  /* the model's class id */
    uint64_t track_id; /* 0: not tracked */
    char label[32];    /* UTF-8, NUL-terminated, truncated to fit */
} edge_detection;

enum edge_result_state {
    EDGE_RESULT_OK = 0,
    EDGE_RESULT_LATE = 1,
    EDGE_RESULT_DROPPED = 2,
    EDGE_RESULT_FAILED = 3
};

/* The result of one application for one frame. The layout is the same on every platform. */
typedef struct edge_result {
    uint64_t frame_sequence;  /* the frame's sequence number in its ring */
    uint64_t capture_mono_ns; /* the frame's capture time */
    uint32_t frame_epoch;     /* the frame's writer epoch */
    uint32_t state;           /* enum edge_result_state */
    uint32_t count;           /* number of objects detected */
    uint32_t items_count;     /* valid entries in items, at most EDGE_RESULT_ITEMS */
    int64_t measure[2];       /* application-defined, e.g. current and total people count */
    char application[32];     /* UTF-8, NUL-terminated, truncated to fit */
    char camera[32];
    edge_detection items[64];
} edge_result;

typedef struct edge_results_writer edge_results_writer;
typedef struct edge_results_reader edge_results_reader;

/* Opens NAME.results for writing. `name` excludes the suffix and has at most 55 characters.
 * `records` is the capacity (3 to 64; 0 means 32), and a `mode` of 0 means 0600. Errors are as for
 * edge_ring_create(). */
EDGE_API int edge_results_create(edge_results_writer **out, const char *name, uint32_t records,
                                 uint32_t mode);

/* Publishes a copy of *result and wakes waiting readers. Does not block.
 * Errors: -EINVAL if items_count is too large; -EAGAIN if readers are copying every free record
 * (try again). */
EDGE_API int edge_results_publish(edge_results_writer *writer, const edge_result *result);

/* Closes the writer, and removes the ring if `unlink` is nonzero. NULL is allowed. */
EDGE_API void edge_results_writer_close(edge_results_writer *writer, int unlink);

/* Opens NAME.results for reading. Errors are as for edge_ring_open(); -ENOENT means that no agent
 * has created it yet. */
EDGE_API int edge_results_open(edge_results_reader **out, const char *name, uint32_t flags);

/* Copies up to `n` unseen records into `results`, oldest first, and returns their number. Does not
 * block.
 * Errors: -EDGE_E_ENDED or -ESTALE (reopen the ring), both only when no records remain; -EBADMSG if
 * a record is invalid, in which case it is skipped. */
EDGE_API int edge_results_take(edge_results_reader *reader, edge_result *results, uint32_t n);

/* Waits for a record; see edge_ring_wait(). */
EDGE_API int edge_results_wait(edge_results_reader *reader, edge_ns timeout);

/* Returns the number of records that were overwritten before they were taken. */
EDGE_API uint64_t edge_results_lost(edge_results_reader *reader);

/* Closes the reader. NULL is allowed. */
EDGE_API void edge_results_reader_close(edge_results_reader *reader);
/* cffi: end */

#ifdef __cplusplus
}
#endif
#endif

/* results.h - analysis results for firmware: rings of fixed-size records. NAME.results carries
 * detections, and NAME.measure carries measurements, such as counts.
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
    int64_t measure[2];       /* two integers of the first measurement; see edge_measurements */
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

#define EDGE_MEASUREMENT_ITEMS 128
#define EDGE_MEASUREMENT_TEXT 64

/* Later versions may add types. */
enum edge_value_type {
    EDGE_VALUE_NULL = 0,    /* no value, such as the mean of nothing */
    EDGE_VALUE_BOOLEAN = 1, /* `integer` and `number` are 0 or 1 */
    EDGE_VALUE_INTEGER = 2, /* `integer`; `number` is the nearest double */
    EDGE_VALUE_NUMBER = 3,  /* `number`; `integer` is rounded towards 0, and 0 for a NaN */
    EDGE_VALUE_TEXT = 4,    /* `text` */
    EDGE_VALUE_LIST = 5     /* `integer` and `number` are the length; see `name` for the elements */
};

/* One value of a measurement. Fields that its type does not use are 0. */
typedef struct edge_value {
    int64_t integer;
    double number;
    uint32_t type;      /* enum edge_value_type */
    uint32_t truncated; /* 1: `text` was cut, or `integer` was clamped to its range */
    char name[64]; /* the application's output, then each field or index after a dot: "line.in",
                      "line.crossed.0". UTF-8, NUL-terminated, never truncated */
    char text[64]; /* UTF-8, NUL-terminated */
} edge_value;

/* All measurements of one application for one frame. The layout is the same on every platform. It
 * takes 19,552 bytes, so keep it off small stacks. The fields other than count, items_count and
 * items are those of the frame's edge_result, which the agent publishes after this record.
 *
 * Values that do not fit are left out, and count then exceeds items_count: those with a name of
 * more than 63 bytes, and those beyond EDGE_MEASUREMENT_ITEMS. Items are ordered by nesting depth,
 * so the elements of a long list never displace the fields of another measurement. */
typedef struct edge_measurements {
    uint64_t frame_sequence;
    uint64_t capture_mono_ns;
    uint32_t frame_epoch;
    uint32_t state;
    uint32_t count;       /* number of values that the application produced */
    uint32_t items_count; /* valid entries in items, at most EDGE_MEASUREMENT_ITEMS */
    char application[32];
    char camera[32];
    edge_value items[128];
} edge_measurements;

/* The next four functions do for NAME.measure what their edge_results_ namesakes do for
 * NAME.results, with the same errors. Use edge_results_wait(), _lost(), _reader_close() and
 * _writer_close() on their handles. Publishing or taking the other ring's records returns -EINVAL.
 *
 * The agent creates the ring with its first measurement, and publishes nothing for a frame that has
 * none, such as a dropped one. Until then, and with an agent of a release without this ring,
 * edge_measurements_open() returns -ENOENT. */
EDGE_API int edge_measurements_create(edge_results_writer **out, const char *name, uint32_t records,
                                      uint32_t mode);
EDGE_API int edge_measurements_publish(edge_results_writer *writer,
                                       const edge_measurements *measurements);
EDGE_API int edge_measurements_open(edge_results_reader **out, const char *name, uint32_t flags);
EDGE_API int edge_measurements_take(edge_results_reader *reader, edge_measurements *measurements,
                                    uint32_t n);

/* Returns the first value called `name`, which points into *measurements. Returns NULL if there is
 * none or an argument is NULL. Thread-safe. */
EDGE_API const edge_value *edge_measurements_find(const edge_measurements *measurements,
                                                  const char *name);
/* cffi: end */

#ifdef __cplusplus
}
#endif
#endif

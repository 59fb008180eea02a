/* tracker.h - one step of the tracker, which edgesdk/graph/operators/bytetrack.py describes.
 *
 * The conventions of image.h apply. The caller owns the tracks, and steps a tracker from one thread
 * at a time. Boxes are x1, y1, x2, y2 in pixels, and times are nanoseconds.
 */
#ifndef EDGESDK_TRACKER_H
#define EDGESDK_TRACKER_H

#include <stddef.h>
#include <stdint.h>

/* cffi: begin */
#define EDGE_TRACKER_MAX 1048576 /* tracks plus detections */
/* Bytes of scratch memory per track and per detection, counting EDGE_TRACKER_SPARE more. */
#define EDGE_TRACKER_SCRATCH 64
#define EDGE_TRACKER_SPARE 2
/* The frame rate of the video that the filter's constants are for. */
#define EDGE_FILTER_FPS 30

/* A constant-velocity Kalman filter of a box's centre x and y, aspect (w / h) and height, as in
 * DeepSORT (Wojke et al., 2017). Its motion, measurement and noises never mix two coordinates, so
 * three numbers per coordinate replace the 8 x 8 covariance matrix, with the same results. */
typedef struct edge_filter {
    double position[4], velocity[4];
    double position_variance[4], covariance[4], velocity_variance[4];
} edge_filter;

/* The place that a track has not left since it arrived, and when the whole object was first and
 * last seen there. */
typedef struct edge_place {
    double box[4];
    int64_t since, until;
} edge_place;

typedef struct edge_track {
    int64_t id; /* 0 until it is confirmed */
    int64_t hits;
    int32_t label;
    int64_t matched; /* the time of the last match, plus the unobserved time since */
    int32_t lost;    /* whether it was missed in the last frame */
    edge_filter filter;
    edge_place place;
} edge_track;

typedef struct edge_tracker {
    double high, low; /* the lowest scores of the first and the second matching pass */
    double start;     /* the lowest score that starts a track */
    double overlap;   /* the lowest IoU times score of a match */
    double lost;      /* the configured time for which a missed track is retained */
    int64_t confirm;  /* the hits that earn an id */
    int64_t last_id;
    edge_track *tracks;
    uint32_t count, capacity;
} edge_tracker;

typedef struct edge_tracker_frame {
    int64_t now;
    double elapsed;   /* since the previous frame */
    double retention; /* of a missed track that moves: `lost`, or longer for a slow camera */
    int32_t first;    /* whether new tracks are confirmed immediately */
    uint32_t count;
    const double *boxes; /* [count][4]; those that are not finite are ignored */
    const double *scores;
    const int32_t *labels;
} edge_tracker_frame;

/* Advances the tracker, and stores the id of each detection's track in `ids`, or 0 if it has no
 * confirmed one. The capacity must suffice for a new track per detection. Returns the number of
 * ids above 0, or -EINVAL without changing anything. */
int edge_tracker_step(edge_tracker *tracker, const edge_tracker_frame *frame, int64_t *ids,
                      void *scratch, size_t scratch_bytes);

/* Stores the filter that represents each track on another node. The exported format has no places,
 * so a stationary track that is hidden gets a filter at its place that has never predicted. */
void edge_tracker_export(const edge_tracker *tracker, edge_filter *filters);

/* Derives the places of tracks whose other fields were imported. */
void edge_tracker_import(edge_tracker *tracker);
/* cffi: end */

#endif

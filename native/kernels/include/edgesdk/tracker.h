/* tracker.h - one step of the tracker, which edgesdk/graph/operators/bytetrack.py describes. Link
 * libedgesdk_tracker. It is static only, because a release may change these structures.
 *
 * No function allocates memory or keeps a pointer. The caller owns the tracks, and steps a tracker
 * from one thread at a time. Scratch memory is aligned to 8 bytes. Boxes are x1, y1, x2, y2 in
 * pixels, and times are nanoseconds.
 */
#ifndef EDGESDK_TRACKER_H
#define EDGESDK_TRACKER_H

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

/* cffi: begin */
#define EDGE_TRACKER_MAX 1048576 /* tracks plus detections */
/* Bytes of scratch memory per track and per detection, counting EDGE_TRACKER_SPARE more. */
#define EDGE_TRACKER_SCRATCH 64
#define EDGE_TRACKER_SPARE 2
/* A filter's velocities are in pixels per frame of a video with this frame rate. */
#define EDGE_FILTER_FPS 30

/* A Kalman filter of a box's centre x and y, with a constant velocity, and of its aspect (w / h)
 * and height, without one. Its motion, measurement and noises never mix two coordinates, so three
 * numbers per coordinate replace the covariance matrix, with the same results. */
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

/* The part of an object that its detections lack on one axis. */
typedef struct edge_cut {
    double hidden;       /* pixels below or to the right, less those to the left; 0 for no cut */
    double first_box[4]; /* the detection with which the cut began */
} edge_cut;

/* What a track knows of its object's size. Pairs are for the horizontal and the vertical axis. */
typedef struct edge_extent {
    double detected[4];   /* the last detection */
    double completed[4];  /* the same, with the parts that it lacks */
    double uncovered;     /* how far its bottom moved because more of the object showed than ever */
    double size[2];       /* the recent mean */
    double wobble[2];     /* the mean change of a side between frames, as a share of the size */
    double oversized[2];  /* the seconds for which the detections have exceeded the size */
    double recent_height; /* of the detections, over a fraction of a second */
    double bottom_steps[2];         /* the last two moves of the completed bottom */
    double ground, ground_velocity; /* the smoothed bottom, and its pixels per second */
    edge_cut cuts[2];
} edge_extent;

typedef struct edge_track {
    int64_t id; /* 0 until it is confirmed */
    int64_t hits;
    int32_t label;
    int64_t matched; /* the time of the last match, plus the unobserved time since */
    int32_t lost;    /* whether it was missed in the last frame */
    edge_filter filter;
    edge_place place;
    int32_t misses;        /* consecutive frames, without those in which it was unobserved */
    double unseen_seconds; /* for which the filter has predicted since the last match */
    double first_box[4];   /* where it was first detected, which may be before it had an id */
    double strong_box[4];  /* where it last had a score of at least `high` */
    double whole_box[4];   /* where it was last seen, with its hidden parts: count with this box */
    double evidence;       /* what its scores are worth, in strong ones */
    int32_t candidate;     /* whether it has never had the score `start` */
    int64_t weak_hits;     /* those of the candidate that it has replaced */
    int64_t first_seen;
    int64_t clear_since; /* all its scores after this time were well above `start` */
    edge_extent extent;
    int32_t needed_rank; /* of the cheapest model that detects it; see `model_rank` */
    int32_t unobserved;  /* consecutive frames in which only a cheaper model has missed it */
    int64_t observed;    /* the time of the last frame that matched it or had the needed model */
} edge_track;

typedef struct edge_tracker {
    double high, low; /* the lowest scores of strong detections, and of weak ones */
    double start;     /* the score that a track needs once to be confirmed */
    double overlap;   /* the IoU times score from which a box matches, whatever its shape */
    double lost;      /* the configured time for which a missed track is retained */
    int64_t confirm;  /* the strong detections that earn an id */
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
    double width, height; /* of the image, so that tracks end at its border; 0 if unknown */
    int32_t model_rank;   /* 0 for the only or the cheapest detector, and higher for better ones */
} edge_tracker_frame;

/* Advances the tracker, and stores the id of each detection's track in `ids`, or 0 if it has no
 * confirmed one. The capacity must suffice for a new track per detection; candidates make room for
 * them. Returns the number of ids above 0, or -EINVAL without changing anything. */
int edge_tracker_step(edge_tracker *tracker, const edge_tracker_frame *frame, int64_t *ids,
                      void *scratch, size_t scratch_bytes);

/* Ends the tracks that were moving, after the source has reconnected. The others are hidden until a
 * detection appears at their place. `now` is the time of the next frame, whose `elapsed` is then 0:
 * the clock may have restarted too. */
void edge_tracker_reconnect(edge_tracker *tracker, int64_t now);

/* Stores the filter that represents each track on another node. The exported format has no places,
 * so a stationary track that is hidden gets a filter at its place that has never predicted. */
void edge_tracker_export(const edge_tracker *tracker, edge_filter *filters);

/* Derives the places of tracks whose other fields were imported. */
void edge_tracker_import(edge_tracker *tracker);
/* cffi: end */

#ifdef __cplusplus
}
#endif
#endif

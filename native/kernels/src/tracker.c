/* The life of tracks: they are predicted, updated or started, confirmed, and forgotten. */
#include "association.h"
#include "filter.h"
#include "place.h"

#include <errno.h>

#define RETAINED_FRAMES 3.5 /* that a frame's `retention` covers at least */
#define GONE 2.0            /* box heights; an object that has moved this far unseen is not found */

/* Discounts the time in which no frame was analysed, because it is no evidence of absence. */
static void skip_unobserved(edge_tracker *tracker, const edge_tracker_frame *frame)
{
    for (uint32_t i = 0; i < tracker->count; i++) {
        edge_track *track = &tracker->tracks[i];
        bool stationary = edge_place_is_stationary(&track->place);
        /* Behind a gate, the frames of a still scene are far apart even if the camera is fast. */
        double retention = stationary && !track->lost ? tracker->lost : frame->retention;
        double gap = fmin(frame->elapsed - retention / RETAINED_FRAMES, 1e18);
        if (!(gap > 0)) {
            continue;
        }
        double speed = edge_place_is_resting(&track->place) ? 0 : edge_filter_speed(&track->filter);
        if (speed * gap / 1e9 > GONE) {
            continue;
        }
        track->matched = time_minus(track->matched, -(int64_t)gap);
        edge_place_skip(&track->place, (int64_t)gap, !track->lost && speed == 0);
    }
}

/* Removes the missed tracks that are unconfirmed or have been lost for too long. */
static void forget(edge_tracker *tracker, const edge_tracker_frame *frame)
{
    uint32_t kept = 0;
    for (uint32_t i = 0; i < tracker->count; i++) {
        const edge_track *track = &tracker->tracks[i];
        if (track->lost) {
            double allowed =
                fmax(edge_place_patience(&track->place, tracker->lost), frame->retention);
            if (track->id == 0 || (double)time_minus(frame->now, track->matched) > allowed) {
                continue;
            }
        }
        if (kept != i) {
            tracker->tracks[kept] = *track;
        }
        kept++;
    }
    tracker->count = kept;
}

static void predict(edge_tracker *tracker, double elapsed)
{
    /* At most a second: after a longer gap, the velocity is unreliable. */
    double frames = fmin(fmax(elapsed * (EDGE_FILTER_FPS / 1e9), 0.1), EDGE_FILTER_FPS);
    for (uint32_t i = 0; i < tracker->count; i++) {
        edge_track *track = &tracker->tracks[i];
        if (track->lost) { /* it does not go on growing or shrinking */
            track->filter.velocity[HEIGHT] = 0;
        }
        edge_filter_predict(&track->filter, frames);
    }
}

/* Updates the matched tracks, starts tracks for the other detections, and marks the rest lost. */
static void update(edge_tracker *tracker, const edge_tracker_frame *frame, int32_t *track_of)
{
    for (uint32_t i = 0; i < tracker->count; i++) {
        tracker->tracks[i].lost = true;
    }
    for (uint32_t i = 0; i < frame->count; i++) {
        const double *box = frame_box(frame, i);
        double score = frame->scores[i];
        if (track_of[i] != UNMATCHED) {
            edge_track *track = &tracker->tracks[track_of[i]];
            edge_filter_update(&track->filter, box);
            edge_place_see(&track->place, box, frame->now);
            track->matched = frame->now;
            track->hits++;
            track->lost = false;
        } else if (box != NULL && score >= tracker->high && score >= tracker->start) {
            track_of[i] = (int32_t)tracker->count;
            tracker->tracks[tracker->count++] = (edge_track){
                .hits = frame->first ? tracker->confirm : 1,
                .label = frame->labels[i],
                .matched = frame->now,
                .filter = edge_filter_start(box),
                .place = edge_place_start(box, frame->now),
            };
        }
    }
}

static void confirm(edge_tracker *tracker)
{
    for (uint32_t i = 0; i < tracker->count; i++) {
        edge_track *track = &tracker->tracks[i];
        if (track->id == 0 && track->hits >= tracker->confirm) {
            track->id = ++tracker->last_id;
        }
    }
}

int edge_tracker_step(edge_tracker *tracker, const edge_tracker_frame *frame, int64_t *ids,
                      void *scratch, size_t scratch_bytes)
{
    uint64_t total = (uint64_t)tracker->count + frame->count;
    if (total > tracker->capacity || total > EDGE_TRACKER_MAX ||
        scratch_bytes < (total + EDGE_TRACKER_SPARE) * EDGE_TRACKER_SCRATCH) {
        return -EINVAL;
    }
    struct arena arena = {scratch};
    int32_t *track_of = arena_take(&arena, frame->count, sizeof(int32_t));
    skip_unobserved(tracker, frame);
    forget(tracker, frame);
    predict(tracker, frame->elapsed);
    edge_associate(tracker, frame, track_of, arena);
    update(tracker, frame, track_of);
    if (frame->count > 0) {
        confirm(tracker);
    }
    int tracked = 0;
    for (uint32_t i = 0; i < frame->count; i++) {
        ids[i] = track_of[i] == UNMATCHED ? 0 : tracker->tracks[track_of[i]].id;
        tracked += ids[i] > 0;
    }
    return tracked;
}

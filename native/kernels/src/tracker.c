/* The life of tracks: they are predicted, updated or started, confirmed, and forgotten. */
#include "association.h"
#include "confirmation.h"
#include "departure.h"
#include "edges.h"
#include "extent.h"
#include "filter.h"
#include "place.h"
#include "similarity.h"

#include <errno.h>
#include <string.h>

#define RETAINED_FRAMES 3.5 /* that a frame's `retention` covers at least */
#define GONE 2.0            /* box heights; an object that has moved this far unseen is not found */
#define SHORTEST_STEP 0.003 /* seconds; frames may have equal times */
#define LONGEST_STEP 1.5    /* seconds; after a longer gap, the velocity is unreliable */
#define SAME_OBJECT 0.5     /* IoU */
#define WEAK_STAY 10e9      /* see is_stuck_on_clutter */

/* A track waits this long for the next frame of a better model. The limits are times `lost`. */
#define WAITING_FRAMES 4.5
#define SHORTEST_WAIT 0.95 /* it ends before a gate closes, whose hold usually equals `lost` */
#define LONGEST_WAIT 3.0

/* Discounts the time in which no frame was analysed, because it is no evidence of absence. */
static void skip_unobserved(edge_tracker *tracker, const edge_tracker_frame *frame)
{
    for (uint32_t i = 0; i < tracker->count; i++) {
        edge_track *track = &tracker->tracks[i];
        bool stationary = edge_place_is_stationary(&track->place);
        /* Behind a gate, the frames of a still scene are far apart even if the camera is fast. */
        double retention = stationary && track->misses == 0 ? tracker->lost : frame->retention;
        double gap = fmin(frame->elapsed - retention / RETAINED_FRAMES, 1e18);
        if (!(gap > 0)) {
            continue;
        }
        double speed = edge_place_is_resting(&track->place) ? 0 : edge_filter_speed(&track->filter);
        if (speed * gap / 1e9 > GONE) {
            continue;
        }
        track->matched = time_minus(track->matched, -(int64_t)gap);
        edge_place_skip(&track->place, (int64_t)gap, track->misses == 0 && speed == 0);
    }
}

/* No box is in a frame whose size is unknown. */
static bool is_in_frame(const double box[4], const edge_tracker_frame *frame)
{
    const double whole[4] = {0, 0, frame->width, frame->height};
    return edge_iou(box, whole) > 0;
}

static bool has_left_frame(const edge_track *track, const edge_tracker_frame *frame)
{
    double predicted[4];
    edge_filter_box(&track->filter, predicted);
    bool was_moving = !edge_place_is_resting(&track->place);
    return was_moving && is_in_frame(track->place.box, frame) && !is_in_frame(predicted, frame);
}

/* A track whose object has gone may continue on a weak false detection nearby, such as a coat on a
 * hook. It then stands for long at a place where it never had a high score. */
static bool is_stuck_on_clutter(const edge_track *track)
{
    double stood = (double)time_minus(track->place.until, track->place.since);
    return stood > WEAK_STAY && !edge_place_contains(&track->place, track->strong_box) &&
           edge_iou(track->place.box, track->strong_box) < SAME_OBJECT;
}

static bool has_ended(const edge_tracker *tracker, const edge_track *track,
                      const edge_tracker_frame *frame)
{
    if (!track->lost) {
        return is_stuck_on_clutter(track);
    }
    if (track->id == 0) {
        return track->misses > 1;
    }
    double patience = edge_place_patience(&track->place, tracker->lost);
    double allowed = fmax(patience, edge_retention(track, frame));
    return (double)time_minus(frame->now, track->matched) > allowed ||
           has_left_frame(track, frame) || edge_has_departed(track, frame);
}

static void forget(edge_tracker *tracker, const edge_tracker_frame *frame, bool keeps_candidates)
{
    uint32_t kept = 0;
    for (uint32_t i = 0; i < tracker->count; i++) {
        const edge_track *track = &tracker->tracks[i];
        if (has_ended(tracker, track, frame) || (track->candidate && !keeps_candidates)) {
            continue;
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
    double seconds = fmin(fmax(elapsed / 1e9, SHORTEST_STEP), LONGEST_STEP);
    for (uint32_t i = 0; i < tracker->count; i++) {
        edge_filter_predict(&tracker->tracks[i].filter, seconds);
        tracker->tracks[i].unseen_seconds += seconds;
    }
}

static void start_track(edge_tracker *tracker, const edge_tracker_frame *frame, uint32_t detection)
{
    const double *box = frame_box(frame, detection);
    edge_track *track = &tracker->tracks[tracker->count++];
    *track = (edge_track){
        .hits = frame->first ? tracker->confirm : 1,
        .label = frame->labels[detection],
        .matched = frame->now,
        .filter = edge_filter_start(box),
        .place = edge_place_start(box, frame->now),
        .candidate = true,
        .first_seen = frame->now,
        .clear_since = frame->now,
        .needed_rank = frame->model_rank,
        .observed = frame->now,
    };
    edge_extent_start(track, box);
    memcpy(track->first_box, box, sizeof track->first_box);
    memcpy(track->strong_box, box, sizeof track->strong_box);
}

/* The new track keeps the first box, in case the candidate has crossed a line, and what shows
 * whether its box is steady. */
static void replace_candidate(edge_tracker *tracker, const edge_tracker_frame *frame,
                              uint32_t detection, edge_track *candidate)
{
    start_track(tracker, frame, detection);
    edge_track *track = &tracker->tracks[tracker->count - 1];
    memcpy(track->first_box, candidate->first_box, sizeof track->first_box);
    memcpy(track->extent.wobble, candidate->extent.wobble, sizeof track->extent.wobble);
    track->place = candidate->place;
    edge_place_see(&track->place, frame_box(frame, detection), frame->now);
    track->weak_hits = candidate->hits;
    track->first_seen = candidate->first_seen;
    candidate->misses = INT32_MAX; /* the next step forgets it */
}

/* Notes that the model of `frame` has detected `track` with a strong score. */
static void note_model(edge_track *track, const edge_tracker_frame *frame, const double detected[4])
{
    /* A detector with regions repeats a still object's box, whichever model has found it. */
    bool is_repeated = memcmp(detected, track->extent.detected, sizeof track->extent.detected) == 0;
    bool is_cheaper = frame->model_rank < track->needed_rank && !is_repeated;
    bool others_have_failed = track->candidate || track->misses > 1; /* this frame counts as one */
    if (is_cheaper || others_have_failed) {
        track->needed_rank = frame->model_rank;
    }
}

static void continue_track(edge_track *track, const edge_tracker_frame *frame,
                           const double detected[4], bool is_strong)
{
    if (is_strong) {
        note_model(track, frame, detected);
    }
    edge_extent_update(track, frame, detected);
    const double *box = track->extent.completed; /* the filter does its own smoothing */
    edge_filter_update(&track->filter, box);
    edge_place_see(&track->place, box, frame->now);
    track->matched = frame->now;
    track->observed = frame->now;
    track->hits++;
    track->lost = false;
    track->misses = 0;
    track->unobserved = 0;
    track->unseen_seconds = 0;
    if (is_strong) {
        memcpy(track->strong_box, box, sizeof track->strong_box);
    }
}

/* A model that does not detect an object gives no evidence that it has gone. That holds only for a
 * while, because the better model may itself have gone. */
static void mark_lost(const edge_tracker *tracker, const edge_tracker_frame *frame,
                      edge_track *track)
{
    bool is_cheaper = frame->model_rank < track->needed_rank;
    if (!is_cheaper) {
        track->observed = frame->now;
    }
    double allowed = clamp(WAITING_FRAMES * frame->elapsed, SHORTEST_WAIT * tracker->lost,
                           LONGEST_WAIT * tracker->lost);

    track->lost = true;
    if (is_cheaper && (double)time_minus(frame->now, track->observed) <= allowed) {
        track->unobserved += track->unobserved < INT16_MAX;
    } else {
        track->unobserved = 0;
        track->misses += track->misses < INT32_MAX;
    }
}

/* Updates the matched tracks, starts tracks for the other detections, and marks the rest lost. */
static void update(edge_tracker *tracker, const edge_tracker_frame *frame, int32_t *track_of)
{
    for (uint32_t i = 0; i < tracker->count; i++) {
        mark_lost(tracker, frame, &tracker->tracks[i]);
    }
    for (uint32_t i = 0; i < frame->count; i++) {
        const double *box = frame_box(frame, i);
        bool is_strong = frame->scores[i] >= tracker->high;
        edge_track *matched = track_of[i] == UNMATCHED ? NULL : &tracker->tracks[track_of[i]];
        if (matched != NULL && edge_starts_anew(tracker, matched, box, frame->scores[i])) {
            track_of[i] = (int32_t)tracker->count;
            replace_candidate(tracker, frame, i, matched);
        } else if (matched != NULL) {
            continue_track(matched, frame, box, is_strong);
        } else if (box != NULL && edge_is_worth_following(tracker, frame->scores[i])) {
            track_of[i] = (int32_t)tracker->count;
            start_track(tracker, frame, i);
        }
        if (track_of[i] != UNMATCHED) {
            edge_add_evidence(tracker, frame, &tracker->tracks[track_of[i]], frame->scores[i]);
        }
    }
}

static void confirm(edge_tracker *tracker, const edge_tracker_frame *frame)
{
    bool is_immediate = frame->first || tracker->confirm <= 1;
    for (uint32_t i = 0; i < tracker->count; i++) {
        edge_track *track = &tracker->tracks[i];
        if (track->id != 0 || track->lost) {
            continue;
        }
        if (is_immediate ? !track->candidate : edge_review_track(tracker, frame, track)) {
            track->id = ++tracker->last_id;
        }
    }
}

static uint32_t count_candidates(const edge_tracker *tracker)
{
    uint32_t count = 0;
    for (uint32_t i = 0; i < tracker->count && i < tracker->capacity; i++) {
        count += tracker->tracks[i].candidate != 0;
    }
    return count;
}

int edge_tracker_step(edge_tracker *tracker, const edge_tracker_frame *frame, int64_t *ids,
                      void *scratch, size_t scratch_bytes)
{
    uint64_t total = (uint64_t)tracker->count + frame->count;
    bool keeps_candidates = total <= tracker->capacity;
    if (!keeps_candidates) {
        total -= count_candidates(tracker);
    }
    if (total > tracker->capacity || total > EDGE_TRACKER_MAX ||
        scratch_bytes < (total + EDGE_TRACKER_SPARE) * EDGE_TRACKER_SCRATCH) {
        return -EINVAL;
    }
    struct arena arena = {scratch};
    int32_t *track_of = arena_take(&arena, frame->count, sizeof(int32_t));
    skip_unobserved(tracker, frame);
    predict(tracker, frame->elapsed);
    forget(tracker, frame, keeps_candidates);
    edge_associate(tracker, frame, track_of, arena);
    update(tracker, frame, track_of);
    confirm(tracker, frame);
    int tracked = 0;
    for (uint32_t i = 0; i < frame->count; i++) {
        ids[i] = track_of[i] == UNMATCHED ? 0 : tracker->tracks[track_of[i]].id;
        tracked += ids[i] > 0;
    }
    return tracked;
}

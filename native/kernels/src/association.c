#include "association.h"

#include "completion.h"
#include "departure.h"
#include "edges.h"
#include "extent.h"
#include "filter.h"
#include "place.h"
#include "similarity.h"

/* The highest costs of a match: see edge_match_cost. */
#define NEAR_COST 5.0
#define FAR_COST 15.0
#define WEAK_COST 6.0

#define CUT_COST 2.5   /* of taking a detection for a part of the object */
#define PART_SHARE 0.7 /* of such a detection, within the predicted box */

#define PLACE_OVERLAP 0.2 /* the lowest IoU of a match at a place */
#define SAME_PLACE 0.6    /* the lowest IoU of a match with a detection of another class */
#define RETURNED 0.5      /* the lowest IoU of a place with a detection that it does not contain */

#define BETTER_MODEL_WAIT 1.5 /* times the retention: five frames of the slowest camera */

/* See cost_against_lane. */
#define WRONG_WAY_COST 7.0
#define SHORTEST_GAP 0.35 /* seconds; after less, the nearest box is the right one */
#define SMALLEST_JUMP 0.5 /* sizes */
#define LANE_REACH 0.75   /* widths of a box, to either side of a path */
#define LANE_SLOPE 0.5    /* of a path; flatter lanes overlap in the image */

enum measure {
    BY_COST,
    ALSO_PARTS, /* by cost, and the detection may be a part of an object that was whole */
    BY_OVERLAP, /* IoU times score, for a box that has suddenly changed its shape */
    ANY_CLASS,  /* by IoU */
    AT_PLACES,  /* stationary tracks, including dormant ones, by IoU with their places */
};

enum tracks {
    CONFIRMED,
    STARTED,    /* also the unconfirmed ones that have had the score `start` */
    CANDIDATES, /* the others */
};

struct pass {
    enum tracks tracks;
    enum measure measure;
    bool takes_weak; /* detections from the score `low`, instead of from `high` */
    double limit;    /* that a cost must stay below, or an IoU must exceed */
};

struct matcher {
    edge_tracker *tracker;
    const edge_tracker_frame *frame;
    int32_t *track_of;
    struct outline *detected; /* by detection */
    struct outline *expected; /* by track */
    bool *taken;              /* by track */
    /* Of the current pass. */
    struct pass pass;
    int32_t *detections; /* by row */
    int32_t *tracks;     /* by column */
};

static double overlap(const struct matcher *m, const edge_track *track, int32_t detection)
{
    const double *box = m->frame->boxes + 4 * detection;
    if (m->pass.measure == AT_PLACES) {
        double iou = edge_iou(track->place.box, box);
        /* An object that is uncovered gradually first shows a part of itself. */
        return iou >= RETURNED || edge_place_contains(&track->place, box) ? iou : 0;
    }

    double predicted[4];
    edge_filter_box(&track->filter, predicted);
    double weight = m->pass.measure == BY_OVERLAP ? m->frame->scores[detection] : 1;
    double iou = edge_iou(predicted, box);
    double whole[4];
    if (iou > 0 && edge_extent_is_cut(&track->extent) &&
        edge_complete_box(track, m->frame, box, whole)) {
        iou = edge_iou(predicted, whole);
    }
    return weight * iou;
}

/* Returns the cost of `box` as a part of the object of track `index`; see edge_match_cost. */
static double cost_as_part(const struct matcher *m, int32_t index, const double box[4])
{
    const edge_track *track = &m->tracker->tracks[index];
    bool was_cut = edge_extent_is_cut(&track->extent);
    if (track->id == 0 || (!was_cut && m->pass.measure != ALSO_PARTS)) {
        return m->pass.limit;
    }

    double predicted[4], whole[4];
    edge_filter_box(&track->filter, predicted);
    if (edge_contained_share(predicted, box) < PART_SHARE ||
        !edge_complete_box(track, m->frame, box, whole)) {
        return m->pass.limit;
    }

    struct outline outline = edge_outline_of(whole);
    return CUT_COST + edge_match_cost(track, &m->expected[index], whole, &outline, m->pass.limit);
}

/* Returns whether `box` is on the straight line along which `other` has come. */
static bool is_in_lane(const edge_track *other, struct move direction, const double box[4])
{
    struct move offset = centre_move(other->first_box, box);
    double sideways = offset.x - offset.y * direction.x / direction.y;
    return fabs(sideways) < LANE_REACH * box_side(box, HORIZONTAL);
}

/* For a track without a known velocity, or after a gap, the next vehicle is as near as its own. The
 * paths of the tracked vehicles then show which way the lane runs. This is a cost and not a ban,
 * because a vehicle may really go the wrong way. People keep to no lanes. */
static double cost_against_lane(const edge_tracker *tracker, const edge_track *track,
                                const double box[4])
{
    const double *last = track->extent.detected, *velocity = track->filter.velocity;
    struct move jump = centre_move(last, box);
    bool keeps_direction = jump.x * velocity[CENTRE_X] + jump.y * velocity[CENTRE_Y] > 0;
    if (track->label != VEHICLES || track->unseen_seconds < SHORTEST_GAP || keeps_direction ||
        !is_longer(jump, SMALLEST_JUMP, last) || !may_be_vehicle(last)) {
        return 0;
    }

    int against = 0;
    for (uint32_t i = 0; i < tracker->count; i++) {
        const edge_track *other = &tracker->tracks[i];
        struct move path = centre_move(other->first_box, other->whole_box);
        bool may_reverse = other == track && edge_place_is_resting(&track->place);
        bool shows_lane = other->id != 0 && other->label == track->label && !may_reverse &&
                          is_longer(path, 1, other->whole_box) &&
                          fabs(path.y) > LANE_SLOPE * fabs(path.x);
        if (shows_lane && (is_in_lane(other, path, last) || is_in_lane(other, path, box))) {
            against += jump.x * path.x + jump.y * path.y < 0 ? 1 : -1;
        }
    }
    return against > 0 ? WRONG_WAY_COST : 0;
}

/* Returns a negative number for a pair that may be matched; the lower, the better. */
static double cost(const void *context, int32_t row, int32_t column)
{
    const struct matcher *m = context;
    int32_t detection = m->detections[row], index = m->tracks[column];
    const edge_track *track = &m->tracker->tracks[index];
    if (m->pass.measure != ANY_CLASS && track->label != m->frame->labels[detection]) {
        return 0;
    }
    const double *box = m->frame->boxes + 4 * detection;
    if (edge_is_newcomer(track, m->frame, box)) {
        return 0;
    }
    if (m->pass.measure != BY_COST && m->pass.measure != ALSO_PARTS) {
        return m->pass.limit - overlap(m, track, detection);
    }

    double limit = m->pass.limit;
    double as_whole =
        edge_match_cost(track, &m->expected[index], box, &m->detected[detection], limit);
    if (as_whole < limit) {
        as_whole += cost_against_lane(m->tracker, track, box);
    }
    return fmin(as_whole, cost_as_part(m, index, box)) - limit;
}

static int32_t list_detections(struct matcher *m)
{
    double least = m->pass.takes_weak ? m->tracker->low : m->tracker->high;
    int32_t count = 0;
    for (uint32_t i = 0; i < m->frame->count; i++) {
        bool is_free = m->track_of[i] == UNMATCHED;
        if (is_free && m->frame->scores[i] >= least && frame_box(m->frame, i) != NULL) {
            m->detections[count++] = (int32_t)i;
        }
    }
    return count;
}

double edge_retention(const edge_track *track, const edge_tracker_frame *frame)
{
    bool awaits_better_model = track->needed_rank > 0 && track->misses <= 1;
    return awaits_better_model ? BETTER_MODEL_WAIT * frame->retention : frame->retention;
}

static bool takes_part(const struct matcher *m, const edge_track *track)
{
    bool is_candidate = track->candidate != 0;
    if (is_candidate != (m->pass.tracks == CANDIDATES) ||
        (m->pass.tracks == CONFIRMED && track->id == 0)) {
        return false;
    }

    bool stationary = edge_place_is_stationary(&track->place);
    if (m->pass.measure == AT_PLACES) {
        return stationary;
    }
    if (!track->lost) {
        return true;
    }
    /* A hidden parked car must not jump to one that appears beside it. */
    bool is_for_cheaper_model = m->frame->model_rank < track->needed_rank;
    bool is_hidden = track->misses > 0 || is_for_cheaper_model;
    if (stationary && is_hidden && m->pass.measure == BY_COST && m->pass.limit > WEAK_COST) {
        return false;
    }
    /* Without a known velocity, it would take whatever that model finds next. */
    if (is_for_cheaper_model && track->id == 0 && track->unobserved + track->misses > 1) {
        return false;
    }
    return (double)time_minus(m->frame->now, track->matched) <= edge_retention(track, m->frame);
}

static int32_t list_tracks(struct matcher *m)
{
    int32_t count = 0;
    for (uint32_t i = 0; i < m->tracker->count; i++) {
        if (!m->taken[i] && takes_part(m, &m->tracker->tracks[i])) {
            m->tracks[count++] = (int32_t)i;
        }
    }
    return count;
}

static void match(struct matcher *m, struct pass pass, struct arena arena)
{
    m->pass = pass;
    struct assignment problem = {.rows = list_detections(m), .cost = cost, .context = m};
    if (problem.rows == 0) {
        return;
    }
    problem.columns = list_tracks(m);
    int32_t *column_of = arena_take(&arena, (size_t)problem.rows, sizeof(int32_t));
    edge_assign(&problem, column_of, arena);

    for (int32_t row = 0; row < problem.rows; row++) {
        if (column_of[row] == UNMATCHED) {
            continue;
        }
        int32_t detection = m->detections[row], track = m->tracks[column_of[row]];
        m->track_of[detection] = track;
        m->taken[track] = true;
        if (pass.measure == AT_PLACES) { /* its prediction has drifted in the meantime */
            edge_track *found = &m->tracker->tracks[track];
            found->filter = edge_filter_start(found->place.box);
            found->extent.ground_velocity = 0;
        }
    }
}

void edge_associate(edge_tracker *tracker, const edge_tracker_frame *frame, int32_t *track_of,
                    struct arena arena)
{
    struct matcher m = {.tracker = tracker, .frame = frame, .track_of = track_of};
    m.detected = arena_take(&arena, frame->count, sizeof(struct outline));
    m.expected = arena_take(&arena, tracker->count, sizeof(struct outline));
    m.taken = arena_take(&arena, tracker->count, sizeof(bool));
    m.detections = arena_take(&arena, frame->count, sizeof(int32_t));
    m.tracks = arena_take(&arena, tracker->count, sizeof(int32_t));

    for (uint32_t i = 0; i < frame->count; i++) {
        track_of[i] = UNMATCHED;
        m.detected[i] = edge_outline_of(frame->boxes + 4 * (size_t)i);
    }
    for (uint32_t i = 0; i < tracker->count; i++) {
        double predicted[4];
        edge_filter_box(&tracker->tracks[i].filter, predicted);
        m.expected[i] = edge_outline_of(predicted);
        m.taken[i] = false;
    }

    /* Close matches come first, so that a long jump cannot take a detection from its track. */
    const struct pass passes[] = {
        {CONFIRMED, BY_COST, false, NEAR_COST},
        {STARTED, BY_COST, true, NEAR_COST},
        {STARTED, ANY_CLASS, false, SAME_PLACE},
        {STARTED, AT_PLACES, false, PLACE_OVERLAP},
        {STARTED, BY_COST, false, FAR_COST},
        {STARTED, ALSO_PARTS, true, WEAK_COST},
        {STARTED, BY_OVERLAP, false, tracker->overlap},
        {CANDIDATES, BY_COST, false, WEAK_COST},
        {CANDIDATES, BY_COST, true, WEAK_COST},
    };
    for (size_t i = 0; i < sizeof passes / sizeof *passes; i++) {
        match(&m, passes[i], arena);
    }
}

#include "confirmation.h"

#include "filter.h"
#include "place.h"
#include "similarity.h"

#include <math.h>
#include <string.h>

#define NEUTRAL_SCORE 0.7 /* times `high`; a lower score is evidence against an object */
#define WEAK_WEIGHT 0.5   /* the evidence of a score just below `high` */

#define PART_SHARE 0.6    /* of a box, within another one that may show the same object */
#define PART_EVIDENCE 3.0 /* times the usual evidence, for such a box */
#define STAYING_SHARE 0.3 /* of a predicted box, within the whole box */
#define SHAPE_TOLERANCE 0.1
/* The front or rear of a vehicle has much of its height, unlike a car in front of a bus. */
#define VEHICLE_ASPECT 0.8
#define END_HEIGHT 0.55

/* What an unconfirmed track may be of a confirmed one, or the reverse. */
enum relation { SEPARATE, POSSIBLE_PART, VEHICLE_END };

bool edge_is_worth_following(const edge_tracker *tracker, double score)
{
    return score >= fmin(fmax(tracker->low, NEUTRAL_SCORE * tracker->high), tracker->high);
}

static bool is_larger(const double a[4], const double b[4])
{
    return box_side(a, 0) * box_side(a, 1) > box_side(b, 0) * box_side(b, 1);
}

/* An object that recedes shrinks on both axes alike, which a box of its part does not. */
static bool has_receded(const double box[4], const double whole[4])
{
    double width_share = box_side(box, 0) / box_side(whole, 0);
    double height_share = box_side(box, 1) / box_side(whole, 1);
    bool has_same_shape = fabs(width_share / height_share - 1) < SHAPE_TOLERANCE;
    return has_same_shape || height_share < END_HEIGHT;
}

void edge_add_evidence(const edge_tracker *tracker, edge_track *track, const double box[4],
                       double score)
{
    bool is_strong = score >= tracker->high;
    bool is_whole = is_larger(box, track->whole_box) || has_receded(box, track->whole_box);
    bool has_left = edge_contained_share(box, track->whole_box) < PART_SHARE;
    if (has_left || (is_strong && is_whole)) {
        memcpy(track->whole_box, box, sizeof track->whole_box);
    }

    double weight = 1;
    if (!is_strong) {
        weight = WEAK_WEIGHT * (score / tracker->high - NEUTRAL_SCORE) / (1 - NEUTRAL_SCORE);
    } else if (score >= tracker->start) {
        track->candidate = false;
    }
    track->evidence = fmax(track->evidence + weight, 0);
}

static enum relation relation_of(const double a[4], const double b[4])
{
    if (edge_contained_share(a, b) < PART_SHARE) {
        return SEPARATE;
    }
    const double *whole = is_larger(a, b) ? a : b;
    const double *part = whole == a ? b : a;
    bool is_wide = box_side(whole, 0) > VEHICLE_ASPECT * box_side(whole, 1);
    bool is_high = box_side(part, 1) > END_HEIGHT * box_side(whole, 1);
    return is_wide && is_high ? VEHICLE_END : POSSIBLE_PART;
}

/* A missed track that was moving has probably gone on, and the next object may be in its place. */
static bool is_in_whole_box(const edge_track *track)
{
    if (!track->lost || edge_place_is_resting(&track->place)) {
        return true;
    }
    double predicted[4];
    edge_filter_box(&track->filter, predicted);
    return edge_contained_share(predicted, track->whole_box) >= STAYING_SHARE;
}

static enum relation closer(enum relation a, enum relation b)
{
    return a > b ? a : b;
}

static enum relation closest_relation(const edge_tracker *tracker, int32_t label,
                                      const double box[4])
{
    enum relation closest = SEPARATE;
    for (uint32_t i = 0; i < tracker->count && closest != VEHICLE_END; i++) {
        const edge_track *other = &tracker->tracks[i];
        if (other->id != 0 && other->label == label && is_in_whole_box(other)) {
            closest = closer(closest, relation_of(box, other->whole_box));
            closest = closer(closest, relation_of(box, other->place.box));
        }
    }
    return closest;
}

/* Flames and reflections stay where they are. */
static bool has_travelled(const double first[4], const double box[4])
{
    double x = (box[0] + box[2] - first[0] - first[2]) / 2;
    double y = (box[1] + box[3] - first[1] - first[3]) / 2;
    return hypot(x, y) > fmax(edge_outline_of(box).size, box_side(box, 1));
}

bool edge_starts_anew(const edge_tracker *tracker, const edge_track *track, const double box[4],
                      double score)
{
    bool has_start_score = score >= tracker->high && score >= tracker->start;
    return track->candidate && has_start_score && !has_travelled(track->first_box, box);
}

bool edge_review_track(const edge_tracker *tracker, edge_track *track)
{
    double box[4];
    edge_filter_box(&track->filter, box);
    enum relation relation = closest_relation(tracker, track->label, box);
    if (relation == VEHICLE_END) {
        /* The vehicle's own track has made the crossings up to here. */
        memcpy(track->first_box, box, sizeof track->first_box);
        return false;
    }
    if (track->candidate || track->hits < tracker->confirm) {
        return false;
    }

    double needed = (double)tracker->confirm;
    if (relation == POSSIBLE_PART) {
        return track->evidence >= PART_EVIDENCE * needed;
    }
    return track->evidence >= needed || has_travelled(track->first_box, box);
}

#include "confirmation.h"

#include "edges.h"
#include "filter.h"
#include "place.h"
#include "similarity.h"

#include <math.h>
#include <string.h>

#define NEUTRAL_SCORE 0.7 /* times `high`; a lower score is evidence against an object */
#define WEAK_WEIGHT 0.5   /* the evidence of a score just below `high` */
#define CLEAR_SCORE 0.35  /* of the way from `start` to 1 */

/* Whatever lingers in one place has some lucky scores. After `confirm` and these hits, its scores
 * below `high` are no evidence. Unless it may be someone who stands in dim light, it is suspect:
 * those from `high` to `start` are then weak evidence. */
#define SPARE_HITS 3
#define SPARE_TIME (SECOND / 2) /* at least, for fast cameras */
#define DOUBTFUL_SCORE 0.9      /* times `high`; a lower one counts against a suspect, by DOUBT */
#define DOUBT 0.25
#define LINGERING_DEPTH 0.2 /* heights by which its bottom may move */
#define LINGERING_SWAY 1.0  /* widths */
#define ARRIVAL_TIME (11 * SECOND)
#define STEADY_WOBBLE 0.04 /* of its height, between two frames */

/* A near visitor has this share of the frame's height, and moves by this share of their width. */
#define NEAR_HEIGHT 0.3
#define NEAR_TRAVEL 0.75
/* A very near one needs less travel, or else a little evidence beyond one strong score. */
#define VERY_NEAR_HEIGHT 0.55
#define VERY_NEAR_TRAVEL 0.3
#define VERY_NEAR_EVIDENCE 1.3
#define BRIEF_VISIT (6 * SECOND / 5)

#define PART_SHARE 0.6    /* of a box, within another one that may show the same object */
#define PART_EVIDENCE 3.0 /* times the usual evidence, for such a box */
#define STAYING_SHARE 0.3 /* of a predicted box, within the whole box */
/* The front or rear of a vehicle has much of its height, unlike a car in front of a bus. */
#define END_HEIGHT 0.55
/* It also shares edges with the vehicle. These are shares of the vehicle's side. */
#define END_OFFSET 0.1
#define SLICE_SHARE 0.85   /* within the vehicle, of a box that has both its top and its bottom */
#define NEARER_OFFSET 0.05 /* a box that reaches this much lower stands in front */
/* A detector does not report an end with clear scores for longer than this. */
#define LONGEST_STANDING_END (4 * SECOND)
#define LONGEST_MOVING_END SECOND

/* What an unconfirmed track may be of a confirmed one, or the reverse. */
enum relation { SEPARATE, POSSIBLE_PART, VEHICLE_END, VEHICLE_SLICE };

bool edge_is_worth_following(const edge_tracker *tracker, double score)
{
    return score >= fmin(fmax(tracker->low, NEUTRAL_SCORE * tracker->high), tracker->high);
}

static bool is_larger(const double a[4], const double b[4])
{
    return box_side(a, 0) * box_side(a, 1) > box_side(b, 0) * box_side(b, 1);
}

static bool is_lingering(const edge_tracker *tracker, const edge_track *track)
{
    const double *box = track->whole_box;
    double depth = fabs(box[BOTTOM] - track->first_box[BOTTOM]) / box_side(box, VERTICAL);
    double sway = fabs(common_move(track->first_box, box, HORIZONTAL)) / box_side(box, HORIZONTAL);
    bool is_new = track->hits - tracker->confirm <= SPARE_HITS - track->weak_hits ||
                  time_minus(track->matched, track->first_seen) < SPARE_TIME;
    return !is_new && depth < LINGERING_DEPTH && sway < LINGERING_SWAY;
}

/* A post is as steady as someone who stands, but has had far more time for lucky scores. */
static bool may_be_standing_visitor(const edge_track *track)
{
    bool is_recent = time_minus(track->matched, track->first_seen) < ARRIVAL_TIME;
    return is_recent && edge_place_is_resting(&track->place) &&
           track->extent.wobble[VERTICAL] < STEADY_WOBBLE;
}

static double evidence_of(const edge_tracker *tracker, const edge_track *track, double score)
{
    bool lingers = is_lingering(tracker, track);
    bool is_suspect = lingers && !may_be_standing_visitor(track);
    if (score >= tracker->high) {
        return is_suspect && score < tracker->start ? WEAK_WEIGHT : 1;
    }
    double weight = WEAK_WEIGHT * (score / tracker->high - NEUTRAL_SCORE) / (1 - NEUTRAL_SCORE);
    if (!lingers) {
        return weight;
    }
    bool is_doubtful = is_suspect && score < DOUBTFUL_SCORE * tracker->high;
    return fmin(weight, is_doubtful ? -DOUBT : 0);
}

void edge_add_evidence(const edge_tracker *tracker, const edge_tracker_frame *frame,
                       edge_track *track, double score)
{
    double evidence = evidence_of(tracker, track, score);
    if (evidence < 0 && frame->model_rank < track->needed_rank) {
        return;
    }

    bool is_strong = score >= tracker->high;
    track->evidence = fmax(track->evidence + evidence, 0);
    if (is_strong && score >= tracker->start) {
        track->candidate = false;
    }
    if (score < tracker->start + CLEAR_SCORE * (1 - tracker->start)) {
        track->clear_since = track->matched;
    }
}

static bool shares_edge(const double whole[4], const double part[4], int edge)
{
    return fabs(whole[edge] - part[edge]) < END_OFFSET * box_side(whole, edge % 2);
}

static enum relation relation_of(const double a[4], const double b[4])
{
    if (edge_contained_share(a, b) < PART_SHARE) {
        return SEPARATE;
    }
    const double *whole = is_larger(a, b) ? a : b;
    const double *part = whole == a ? b : a;
    bool is_high = box_side(part, 1) > END_HEIGHT * box_side(whole, 1);
    bool is_nearer = part[BOTTOM] - whole[BOTTOM] > NEARER_OFFSET * box_side(whole, VERTICAL);
    if (!may_be_vehicle(whole) || !is_high || is_nearer) {
        return POSSIBLE_PART;
    }

    bool shares_top = shares_edge(whole, part, TOP);
    bool shares_bottom = shares_edge(whole, part, BOTTOM);
    if (shares_top && shares_bottom && edge_contained_share(a, b) > SLICE_SHARE) {
        return VEHICLE_SLICE;
    }
    bool is_at_end = shares_edge(whole, part, LEFT) || shares_edge(whole, part, RIGHT);
    return is_at_end && (shares_top || shares_bottom) ? VEHICLE_END : POSSIBLE_PART;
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
    for (uint32_t i = 0; i < tracker->count && closest != VEHICLE_SLICE; i++) {
        const edge_track *other = &tracker->tracks[i];
        if (other->id != 0 && other->label == label && is_in_whole_box(other)) {
            closest = closer(closest, relation_of(box, other->whole_box));
            closest = closer(closest, relation_of(box, other->place.box));
        }
    }
    return closest;
}

static double distance_between(const double a[4], const double b[4])
{
    return hypot(a[0] + a[2] - b[0] - b[2], a[1] + a[3] - b[1] - b[3]) / 2;
}

/* Flames and reflections stay where they are. */
static bool has_travelled(const double first[4], const double box[4])
{
    return distance_between(first, box) > fmax(edge_outline_of(box).size, box_side(box, VERTICAL));
}

/* Someone close to the camera is blurred, and gone before travelling their own height. */
static bool is_near_visitor(const edge_tracker_frame *frame, const edge_track *track)
{
    if (frame->height <= 0 || time_minus(frame->now, track->first_seen) > BRIEF_VISIT) {
        return false;
    }

    const double *box = track->whole_box;
    double height = box_side(box, VERTICAL) / frame->height;
    double side = fmin(box_side(box, HORIZONTAL), box_side(box, VERTICAL));
    double travel = distance_between(track->first_box, box) / side;
    if (height > VERY_NEAR_HEIGHT) {
        bool has_come = track->weak_hits == 0 || travel > VERY_NEAR_TRAVEL / 2;
        return travel > VERY_NEAR_TRAVEL || (has_come && track->evidence > VERY_NEAR_EVIDENCE);
    }
    return height > NEAR_HEIGHT && travel > NEAR_TRAVEL;
}

bool edge_starts_anew(const edge_tracker *tracker, const edge_track *track, const double box[4],
                      double score)
{
    bool has_start_score = score >= tracker->high && score >= tracker->start;
    return track->candidate && has_start_score && !has_travelled(track->first_box, box);
}

bool edge_review_track(const edge_tracker *tracker, const edge_tracker_frame *frame,
                       edge_track *track)
{
    double box[4];
    edge_filter_box(&track->filter, box);
    enum relation relation = closest_relation(tracker, track->label, box);
    if (relation == VEHICLE_SLICE) { /* no score makes that a second object */
        track->clear_since = frame->now;
        relation = VEHICLE_END;
    }

    int64_t clear_time = time_minus(frame->now, track->clear_since);
    double needed = (double)tracker->confirm;
    if (relation == VEHICLE_END) {
        /* One frame in which its edges are off must not confirm it. */
        track->evidence = fmin(track->evidence, needed - 1);
    }
    if (relation == VEHICLE_END && clear_time == 0) {
        /* The vehicle's own track has made the crossings up to here. */
        memcpy(track->first_box, box, sizeof track->first_box);
    }
    int64_t earlier_hits = track->weak_hits > 0; /* weak ones replace one hit at most */
    if (track->candidate || track->hits < tracker->confirm - earlier_hits) {
        return false;
    }

    bool travels = has_travelled(track->first_box, box);
    if (relation == VEHICLE_END) {
        return clear_time >= (travels ? LONGEST_MOVING_END : LONGEST_STANDING_END);
    }
    if (relation == POSSIBLE_PART) {
        bool travels_clearly = travels && clear_time > 0 && track->evidence > needed;
        return travels_clearly || track->evidence >= PART_EVIDENCE * needed;
    }
    return travels || track->evidence >= needed || is_near_visitor(frame, track);
}

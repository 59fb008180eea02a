/* A detector loses an object before all of it has left the frame, and finds the next one when about
 * as much of that shows. The two boxes are then alike, and only the motion tells them apart. */
#include "departure.h"

#include "edges.h"
#include "place.h"

#define LEAVING_SPEED 0.1  /* sides per second; jitter gives a standing object less */
#define BRIEF_MISS 0.7     /* seconds since the last match, in which an object may stop or turn */
#define GAP 0.5            /* of the retention, so more than the interval of a slow camera */
#define LEAVING_SHARE 0.6  /* of its side; someone who shows more may have changed course */
#define LEAST_PROGRESS 0.5 /* of the expected travel */
#define OTHER_PATH 0.3     /* sides, along the border */
#define OTHER_LANE 0.15    /* the same for vehicles, which do not sway */
#define TURNING_PROGRESS 0.15 /* of its last box; a vehicle in a curve also moves further out */
#define TURNING_OFFSET 0.4    /* sides, by which such a curve leaves the path at most */

static int opposite(int edge)
{
    return (edge + 2) % 4;
}

static double outwards(int edge, double move)
{
    return edge < RIGHT ? -move : move;
}

static double unseen_move(const edge_track *track, int axis)
{
    return track->filter.velocity[axis] * EDGE_FILTER_FPS * track->unseen_seconds;
}

static bool is_long_missed(const edge_track *track)
{
    return track->misses > 1 && track->unseen_seconds > BRIEF_MISS;
}

/* Returns whether the object may have left in frames that were lost, or held by a motion gate. A
 * gate overlooks a crawling car, but also someone who sways. */
static bool may_have_left_in_gap(const edge_track *track, const edge_tracker_frame *frame)
{
    return frame->elapsed > GAP * frame->retention &&
           (track->label == VEHICLES || !edge_place_is_resting(&track->place));
}

static bool is_leaving(const edge_track *track, int edge, double move)
{
    double least = LEAVING_SPEED * track->extent.size[edge % 2] * track->unseen_seconds;
    return outwards(edge, move) > least;
}

/* Returns the pixels that an unseen `track` has moved out through `edge`, or 0 if it was not
 * leaving there. Its place is no guide to that, because a slow object counts as resting. */
static double unseen_travel(const edge_track *track, const edge_tracker_frame *frame, int edge)
{
    const double *last = track->extent.detected;
    if (!is_at_border(frame, last, edge)) {
        return 0;
    }

    double move = unseen_move(track, edge % 2);
    if (edge_place_is_stationary(&track->place)) {
        /* Driving off from the border only shrinks its box, which leaves the filter at rest. */
        double seconds = (double)time_minus(track->matched, track->place.until) / 1e9;
        double shrinkage = last[opposite(edge)] - track->place.box[opposite(edge)];
        move = seconds > 0 ? shrinkage / seconds * track->unseen_seconds : 0;
    }
    return is_leaving(track, edge, move) ? outwards(edge, move) : 0;
}

static bool is_mostly_outside(const edge_track *track, int axis)
{
    const double *last = track->extent.detected;
    double whole = track->extent.size[axis];
    if (axis == VERTICAL) { /* that size follows a slow loss of height, as if the object receded */
        double growth = side_ratio(track->first_box, last, HORIZONTAL);
        whole = fmax(whole, growth * box_side(track->first_box, VERTICAL));
    }
    return box_side(last, axis) < LEAVING_SHARE * whole;
}

/* Returns by how many sides `box` is off the path of `track`, along the border at `edge`. The
 * object may have stopped anywhere on that path. */
static double offset_from_path(const edge_track *track, int edge, const double box[4])
{
    const double *last = track->extent.detected;
    int along = 1 - edge % 2;
    double shift = common_move(last, box, along);
    return fabs(shift - clamp(shift, 0, unseen_move(track, along))) / box_side(last, along);
}

static bool is_newcomer_at(const edge_track *track, const edge_tracker_frame *frame, int edge,
                           const double box[4])
{
    const double *last = track->extent.detected;
    int axis = edge % 2, inner = opposite(edge);
    double travel = unseen_travel(track, frame, edge);
    double offset = offset_from_path(track, edge, box);
    /* After a gap, a crawling car counts as stationary, and only its filter shows the motion. */
    bool heads_out = travel > 0 || is_leaving(track, edge, unseen_move(track, axis));
    double progress = outwards(edge, box[inner] - last[inner]);
    bool may_be_turning = progress > TURNING_PROGRESS * box_side(last, axis) &&
                          offset < TURNING_OFFSET && !may_have_left_in_gap(track, frame);
    if (track->label == VEHICLES && heads_out && offset > OTHER_LANE && !may_be_turning) {
        return true;
    }
    if (travel == 0 || progress > LEAST_PROGRESS * travel) {
        return false;
    }

    bool had_time_to_leave = travel > box_side(last, axis);
    if (offset > OTHER_PATH) {
        return had_time_to_leave || is_mostly_outside(track, axis);
    }
    /* Until its path is free for the next one, the object has rather stopped or turned round. */
    return had_time_to_leave && (is_long_missed(track) || may_have_left_in_gap(track, frame));
}

bool edge_has_departed(const edge_track *track, const edge_tracker_frame *frame)
{
    for (int edge = LEFT; edge <= BOTTOM && is_long_missed(track); edge++) {
        if (unseen_travel(track, frame, edge) > box_side(track->extent.detected, edge % 2)) {
            return true;
        }
    }
    return false;
}

bool edge_is_newcomer(const edge_track *track, const edge_tracker_frame *frame, const double box[4])
{
    bool was_unseen = track->misses > 0 || may_have_left_in_gap(track, frame);
    for (int edge = LEFT; edge <= BOTTOM && was_unseen; edge++) {
        if (is_at_border(frame, track->extent.detected, edge) &&
            is_newcomer_at(track, frame, edge, box)) {
            return true;
        }
    }
    return false;
}

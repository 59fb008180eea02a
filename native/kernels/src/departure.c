/* A detector loses an object before all of it has left the frame, and finds the next one when about
 * as much of that shows. The two boxes are then alike, and only the motion tells them apart. */
#include "departure.h"

#include "edges.h"
#include "place.h"

#define LEAVING_SPEED 0.1  /* sides per second; jitter gives a standing object less */
#define BRIEF_MISS 0.7     /* seconds since the last match, in which an object may stop or turn */
#define LEAVING_SHARE 0.6  /* of its side; a detector does not lose an object that shows more */
#define LEAST_PROGRESS 0.5 /* of the expected travel */
#define OTHER_LANE 0.3     /* sides, along the border */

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

/* Returns the pixels that a missed `track` has moved out through `edge`, or 0 if it was not leaving
 * there. Its place is no guide to that, because a slow object counts as resting. */
static double unseen_travel(const edge_track *track, const edge_tracker_frame *frame, int edge)
{
    const double *last = track->extent.detected;
    if (track->misses == 0 || !is_at_border(frame, last, edge)) {
        return 0;
    }

    double move = unseen_move(track, edge % 2);
    if (edge_place_is_stationary(&track->place)) {
        /* Driving off from the border only shrinks its box, which leaves the filter at rest. */
        double seconds = (double)time_minus(track->matched, track->place.until) / 1e9;
        double shrinkage = last[opposite(edge)] - track->place.box[opposite(edge)];
        move = seconds > 0 ? shrinkage / seconds * track->unseen_seconds : 0;
    }
    double least = LEAVING_SPEED * track->extent.size[edge % 2] * track->unseen_seconds;
    return outwards(edge, move) > least ? outwards(edge, move) : 0;
}

/* Returns whether the last box showed little of the object, or less than its unseen `travel`. */
static bool is_mostly_gone(const edge_track *track, int axis, double travel)
{
    const double *last = track->extent.detected;
    double whole = track->extent.size[axis];
    if (axis == VERTICAL) { /* that size follows a slow loss of height, as if the object receded */
        double growth = side_ratio(track->first_box, last, HORIZONTAL);
        whole = fmax(whole, growth * box_side(track->first_box, VERTICAL));
    }
    return box_side(last, axis) < fmax(LEAVING_SHARE * whole, travel);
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
    const double *last = track->extent.detected;
    for (int edge = LEFT; edge <= BOTTOM; edge++) {
        int inner = opposite(edge), along = 1 - edge % 2;
        double travel = unseen_travel(track, frame, edge);
        if (travel == 0 || !is_mostly_gone(track, edge % 2, travel) ||
            outwards(edge, box[inner] - last[inner]) > LEAST_PROGRESS * travel) {
            continue;
        }
        double shift = common_move(last, box, along) - unseen_move(track, along);
        if (is_long_missed(track) || fabs(shift) > OTHER_LANE * box_side(last, along)) {
            return true;
        }
    }
    return false;
}

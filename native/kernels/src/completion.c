/* A box that is clearly smaller than its track's size on one axis has been cut short by an obstacle
 * or the frame's border, and is completed from its opposite edge. But objects also shrink when they
 * recede, turn or pass under a lintel. In doubt, the box is taken as it is: a wrong completion
 * would lose the crossing of an object in plain view.
 *
 * The top is never completed. It has no effect on the place on the ground, and people sit down. A
 * box that shrinks from both ends is taken for someone who sits down at a table. Sitting back on a
 * bed looks the same, but is rarer. */
#include "completion.h"

#include "edges.h"
#include "place.h"

#include <string.h>

/* Shares of a side. */
#define SMALLEST_CUT 0.12
#define SMALLEST_LASTING_CUT 0.06
#define SMALLEST_UNCOVERING 0.2
#define SUDDEN_NOISE 0.05

/* Heights per second. */
#define SUDDEN_LOSS 0.42 /* whatever begins to recede shrinks more slowly */
#define WALKING_SPEED 0.2
#define DEPTH_SPEED 0.1

/* An obstacle does not follow the object, so a cut that travels along is a change of shape. */
#define FADING_TRAVEL 0.6 /* in sides */
#define FADED 0.5         /* the share of the cut that remains */
#define TURNING_DEPTH 3.0 /* the weight of the bottom's travel, for a cut at the side */
#define WALL_SLOPE 0.3    /* in the image, up to which the top of an obstacle runs along a path */

#define RECENT_MEMORY 0.25  /* seconds */
#define WOBBLES 3.0         /* a cut exceeds this many times the usual change of its side */
#define FREE_EDGE 0.3       /* the most that the opposite edge moves, as a share of a cut */
#define RECEDING_WIDTH 0.35 /* the least loss of width, against that of the height */
#define SITTING_LOSS 1.7    /* the least loss of height, against that at the bottom */
#define TURNED 1.3          /* the growth of one side that explains why the other has shrunk */
#define WIDE 1.2            /* the aspect of a vehicle */

/* Returns how far a box has moved up or down, beyond what a path along a wall explains. */
static double move_in_depth(const double from[4], const double to[4])
{
    double along_wall = WALL_SLOPE * fabs(common_move(from, to, HORIZONTAL));
    return fmax(fabs(common_move(from, to, VERTICAL)) - along_wall, 0);
}

/* Returns the least number of pixels that must be missing on `axis`. */
static double smallest_cut(const edge_extent *extent, int axis)
{
    if (extent->cuts[axis].hidden != 0) {
        return SMALLEST_LASTING_CUT * extent->size[axis];
    }
    return fmax(SMALLEST_CUT, WOBBLES * extent->wobble[axis]) * extent->size[axis];
}

static double share_of_size(const edge_extent *extent, const double box[4], int axis)
{
    return box_side(box, axis) / extent->size[axis];
}

/* An object that recedes shrinks on both axes, though a person's width also varies. */
static bool has_receded(double width_share, double height_share)
{
    return 1 - width_share > RECEDING_WIDTH * (1 - height_share);
}

double edge_recent_gain(const edge_track *track)
{
    return 1 - exp(-track->unseen_seconds / RECENT_MEMORY);
}

bool edge_shrinks_suddenly(const edge_track *track, const double box[4])
{
    const edge_extent *extent = &track->extent;
    double loss = (extent->recent_height - box_side(box, VERTICAL)) / extent->size[VERTICAL];
    return (loss - SUDDEN_NOISE) * edge_recent_gain(track) > SUDDEN_LOSS * track->unseen_seconds;
}

/* Returns pixels per second. */
static double sideways_speed(const edge_track *track)
{
    return fabs(track->filter.velocity[CENTRE_X]) * EDGE_FILTER_FPS;
}

static bool is_passing(const edge_track *track)
{
    return sideways_speed(track) > WALKING_SPEED * track->extent.size[VERTICAL];
}

/* Such an object changes its shape without any obstacle, as a car does when it turns away. */
static bool moves_in_depth(const edge_track *track)
{
    double limit =
        fmax(WALL_SLOPE * sideways_speed(track), DEPTH_SPEED * track->extent.size[VERTICAL]);
    return fabs(track->extent.ground_velocity) > limit && !edge_place_is_stationary(&track->place);
}

static bool is_wide(const edge_extent *extent)
{
    return extent->size[HORIZONTAL] > WIDE * extent->size[VERTICAL];
}

/* The top of someone who walks under a lintel stays in place, while the bottom really moves. */
static bool may_be_in_doorway(const edge_track *track)
{
    return !is_wide(&track->extent) && !is_passing(track);
}

/* Whatever leaves at the top of the frame loses its height from below. */
static bool may_leave_at_top(const edge_track *track, const edge_tracker_frame *frame,
                             const double box[4])
{
    return is_at_border(frame, box, TOP) && !is_passing(track);
}

/* Returns the share of the cut on `axis` that remains when the detection has moved on to `box`. */
static double remaining_share(const edge_track *track, const double box[4], int axis)
{
    const edge_extent *extent = &track->extent;
    const double *first = extent->cuts[axis].first_box;
    double travel = move_in_depth(first, box) / extent->size[VERTICAL];
    if (axis == HORIZONTAL && !edge_place_is_parked_around(&track->place, box)) {
        travel = TURNING_DEPTH * fabs(box[BOTTOM] - first[BOTTOM]) / extent->size[VERTICAL];
        travel += fabs(common_move(first, box, HORIZONTAL)) / extent->size[HORIZONTAL];
    }
    return fmax(1 - square(travel / FADING_TRAVEL), 0);
}

bool edge_cut_has_faded(const edge_track *track, const double box[4], int axis)
{
    return remaining_share(track, box, axis) < FADED;
}

/* Returns the pixels that are hidden below `box`, if the last detection was whole. */
static double newly_hidden_below(const edge_track *track, const edge_tracker_frame *frame,
                                 const double box[4])
{
    const edge_extent *extent = &track->extent;
    const double *last = extent->detected;
    double ground = extent->ground + fmin(extent->ground_velocity, 0) * track->unseen_seconds;
    double hidden = fmin(ground, box[TOP] + extent->size[VERTICAL]) - box[BOTTOM];
    if (move_in_depth(last, box) >= FREE_EDGE * hidden ||
        share_of_size(extent, box, HORIZONTAL) > TURNED) {
        return 0;
    }

    double height_share = share_of_size(extent, box, VERTICAL);
    bool recedes = has_receded(share_of_size(extent, box, HORIZONTAL), height_share);
    if (edge_shrinks_suddenly(track, box)) {
        bool moves_away = extent->ground_velocity < 0 && moves_in_depth(track);
        return moves_away && (recedes || may_leave_at_top(track, frame, box)) ? 0 : hidden;
    }

    /* A gradual loss is a cut only if the object's own motion cannot explain it. */
    bool sits_down = (1 - height_share) * extent->size[VERTICAL] > SITTING_LOSS * hidden;
    bool may_be_leaving = recedes || (is_wide(extent) && moves_in_depth(track)) ||
                          (may_be_in_doorway(track) && !sits_down) ||
                          may_leave_at_top(track, frame, box);
    return may_be_leaving ? 0 : hidden;
}

/* Returns the pixels that are hidden below `box`, if the last detection was cut there too. */
static double still_hidden_below(const edge_track *track, const edge_tracker_frame *frame,
                                 const double box[4])
{
    const edge_extent *extent = &track->extent;
    const double *first = extent->cuts[VERTICAL].first_box;
    double rise = (first[BOTTOM] - box[BOTTOM]) / extent->size[VERTICAL];
    bool keeps_rising = rise > SMALLEST_CUT && !edge_shrinks_suddenly(track, box);
    bool may_be_leaving = has_receded(side_ratio(first, box, HORIZONTAL), 1 - rise) ||
                          may_leave_at_top(track, frame, box);
    if (keeps_rising && may_be_leaving) {
        return 0;
    }

    /* Only the top moves when someone sits down, and only the bottom when the obstacle does. */
    double ground = extent->ground + common_move(first, box, VERTICAL);
    double hidden = fmin(ground, box[TOP] + extent->size[VERTICAL]) - box[BOTTOM];
    return hidden * remaining_share(track, box, VERTICAL);
}

static void complete_bottom(const edge_track *track, const edge_tracker_frame *frame, double box[4])
{
    bool was_cut = track->extent.cuts[VERTICAL].hidden != 0;
    double hidden =
        was_cut ? still_hidden_below(track, frame, box) : newly_hidden_below(track, frame, box);
    if (hidden >= smallest_cut(&track->extent, VERTICAL)) {
        box[BOTTOM] += hidden;
    }
}

/* Widens `box`, whose height is complete, if a side of the object is hidden. */
static void complete_sides(const edge_track *track, const edge_tracker_frame *frame, double box[4])
{
    const edge_extent *extent = &track->extent;
    double scale = share_of_size(extent, box, VERTICAL);
    double width = extent->size[HORIZONTAL] * fmin(scale, 1);
    double missing = width - box_side(box, HORIZONTAL);
    if (missing < smallest_cut(extent, HORIZONTAL) || scale > TURNED) {
        return;
    }

    double expected_left = track->filter.position[CENTRE_X] - width / 2;
    const edge_place *place = &track->place;
    if (edge_place_is_parked_around(place, box)) { /* the filter follows a slowly covered box */
        expected_left = (place->box[LEFT] + place->box[RIGHT] - width) / 2;
    }
    double left_share = (box[LEFT] - expected_left) / missing;
    if (is_at_border(frame, box, LEFT) != is_at_border(frame, box, RIGHT)) {
        left_share = is_at_border(frame, box, LEFT);
    } else if (moves_in_depth(track)) {
        return;
    } else if (left_share < FREE_EDGE) {
        left_share = 0;
    } else if (left_share > 1 - FREE_EDGE) {
        left_share = 1;
    } else if (!edge_place_is_resting(&track->place)) {
        return; /* it has become narrower on both sides */
    }

    bool is_same_side = extent->cuts[HORIZONTAL].hidden * (1 - 2 * left_share) > 0;
    if (is_same_side) {
        missing *= remaining_share(track, box, HORIZONTAL);
    }
    box[LEFT] -= left_share * missing;
    box[RIGHT] += (1 - left_share) * missing;
}

bool edge_complete_box(const edge_track *track, const edge_tracker_frame *frame,
                       const double detected[4], double whole[4])
{
    memcpy(whole, detected, 4 * sizeof *whole);
    if (track->hits < KNOWN_HITS) {
        return false;
    }

    complete_bottom(track, frame, whole);
    complete_sides(track, frame, whole);
    return whole[LEFT] < detected[LEFT] || whole[RIGHT] > detected[RIGHT] ||
           whole[BOTTOM] > detected[BOTTOM];
}

double edge_uncovered_below(const edge_track *track, const edge_tracker_frame *frame,
                            const double whole[4])
{
    const edge_extent *extent = &track->extent;
    if (track->hits < KNOWN_HITS || may_be_in_doorway(track) ||
        is_at_border(frame, extent->detected, TOP)) {
        return 0;
    }

    double height = box_side(whole, VERTICAL);
    double growth = height - fmax(box_side(extent->completed, VERTICAL), extent->size[VERTICAL]);
    double approach = fmax(extent->ground_velocity, 0) * track->unseen_seconds;
    double uncovered = fmin(growth, whole[BOTTOM] - extent->completed[BOTTOM] - approach);
    bool has_approached = square(side_ratio(extent->completed, whole, HORIZONTAL)) >
                              side_ratio(extent->completed, whole, VERTICAL) &&
                          moves_in_depth(track);
    return uncovered > SMALLEST_UNCOVERING * height && !has_approached ? uncovered : 0;
}

/* A track remembers its size. A box that is clearly smaller on one axis has been cut short by an
 * obstacle or the frame's border, and is completed from its opposite edge. An obstacle does not
 * follow the object, so a cut that travels along fades: the object has turned or changed its shape.
 *
 * The top is never completed. It has no effect on the place on the ground, and people sit down. */
#include "extent.h"

#include "filter.h"
#include "place.h"

#include <math.h>
#include <string.h>

#define KNOWN_HITS 3 /* after which a track's size and motion are known */
/* The time constants of the size and the ground, in seconds, for a moving and a standing object. */
#define MOVING_MEMORY 0.6
#define STANDING_MEMORY 4.0
#define LASTING_GROWTH 2.0 /* seconds; a box may briefly include a neighbour */

/* Shares of a side. */
#define SMALLEST_CUT 0.12
#define SMALLEST_LASTING_CUT 0.06
#define SMALLEST_UNCOVERING 0.2
#define FIRST_WOBBLE 0.06
#define LARGEST_WOBBLE 0.15
#define LARGEST_GROWTH 0.1 /* per time constant, unless it lasts */
#define LARGEST_SMOOTHING 0.1
#define FADING_TRAVEL 0.6

#define WOBBLES 3.0 /* a cut exceeds this many times the usual change of its side */
#define WOBBLE_GAIN 0.1
#define SAME_SHAPE 0.1    /* the change of the aspect */
#define FLATTER 0.8       /* the height for a given width, against the last detection's */
#define WIDE 1.2          /* the aspect of a vehicle */
#define WALKING_SPEED 0.2 /* in heights per second */
#define TURNED 1.3        /* the growth of one side that explains why the other has shrunk */
#define FREE_EDGE 0.3     /* the most that the opposite edge moves, as a share of a cut */
#define FADED 0.5         /* the remaining share of a cut that was a change of shape */
#define WALL_SLOPE 0.3    /* in the image, up to which the top of an obstacle runs along a path */
#define BORDER 0.01       /* of the frame */

/* Returns the number from `a` to `b`, in either order, that is closest to `value`. */
static double clamp(double value, double a, double b)
{
    return fmin(fmax(value, fmin(a, b)), fmax(a, b));
}

/* Returns how far both edges on `axis` have moved in the same direction. */
static double common_move(const double from[4], const double to[4], int axis)
{
    return clamp(0, to[axis] - from[axis], to[axis + 2] - from[axis + 2]);
}

/* Returns how far a box has moved up or down, beyond what a path along a wall explains. */
static double move_in_depth(const double from[4], const double to[4])
{
    double along_wall = WALL_SLOPE * fabs(common_move(from, to, HORIZONTAL));
    return fmax(fabs(common_move(from, to, VERTICAL)) - along_wall, 0);
}

static bool is_at_border(const edge_tracker_frame *frame, const double box[4], int edge)
{
    double side = edge % 2 == HORIZONTAL ? frame->width : frame->height;
    double distance = edge < RIGHT ? box[edge] : side - box[edge];
    return side > 0 && fabs(distance) <= BORDER * side;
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

static bool has_same_shape(const edge_extent *extent, const double box[4])
{
    double ratio = share_of_size(extent, box, HORIZONTAL) / share_of_size(extent, box, VERTICAL);
    return fabs(ratio - 1) < SAME_SHAPE;
}

/* An object that recedes shrinks on both axes alike, though a person's width also varies. */
static bool has_receded(const edge_extent *extent, const double box[4])
{
    double width_share = share_of_size(extent, box, HORIZONTAL);
    double height_share = share_of_size(extent, box, VERTICAL);
    return square(width_share) < height_share && width_share > FLATTER * height_share;
}

static bool is_standing(const edge_track *track)
{
    return edge_place_is_resting(&track->place) && track->place.until == track->matched;
}

static bool is_passing(const edge_track *track)
{
    double sideways_speed = fabs(track->filter.velocity[CENTRE_X]) * EDGE_FILTER_FPS;
    return sideways_speed > WALKING_SPEED * track->extent.size[VERTICAL];
}

/* The top of someone who walks under a lintel stays in place, while the bottom really moves. */
static bool may_be_in_doorway(const edge_track *track)
{
    const double *size = track->extent.size;
    return size[HORIZONTAL] < WIDE * size[VERTICAL] && !is_passing(track);
}

/* Whatever leaves at the top of the frame loses its height from below. */
static bool may_leave_at_top(const edge_track *track, const edge_tracker_frame *frame,
                             const double box[4])
{
    return is_at_border(frame, box, TOP) && !is_passing(track);
}

static double shrinkage(const double from[4], const double to[4], int axis)
{
    return fmin(box_side(to, axis) / box_side(from, axis), 1);
}

/* Returns the share of the cut on `axis` that remains when the detection has moved on to `box`. */
static double remaining_share(const edge_extent *extent, const double box[4], int axis)
{
    const double *first = extent->cuts[axis].first_box;
    double travel = move_in_depth(first, box) / extent->size[VERTICAL];
    if (axis == HORIZONTAL) {
        travel += fabs(common_move(first, box, HORIZONTAL)) / extent->size[HORIZONTAL];
    }
    return fmax(1 - square(travel / FADING_TRAVEL), 0);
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

    if (shrinkage(last, box, VERTICAL) < FLATTER * shrinkage(last, box, HORIZONTAL)) {
        return hidden;
    }
    if (has_receded(extent, box) || may_leave_at_top(track, frame, box)) {
        return 0;
    }

    bool is_sudden = last[BOTTOM] - box[BOTTOM] > smallest_cut(extent, VERTICAL);
    return is_sudden || !may_be_in_doorway(track) ? hidden : 0;
}

/* Returns the pixels that are hidden below `box`, if the last detection was cut there too. */
static double still_hidden_below(const edge_track *track, const edge_tracker_frame *frame,
                                 const double box[4])
{
    const edge_extent *extent = &track->extent;
    const double *first = extent->cuts[VERTICAL].first_box;
    double rise = (first[BOTTOM] - box[BOTTOM]) / extent->size[VERTICAL];
    bool may_be_leaving = has_same_shape(extent, box) || may_leave_at_top(track, frame, box);
    if (rise > SMALLEST_LASTING_CUT && may_be_leaving) {
        return 0;
    }

    /* A box that rises and narrows shows an object that recedes. */
    double scale = fmin(fmax(shrinkage(first, box, HORIZONTAL), 1 - 2 * rise), 1);
    /* Only the top moves when someone sits down, and only the bottom when the obstacle does. */
    double ground = extent->ground + common_move(first, box, VERTICAL);
    double hidden = fmin(ground, box[TOP] + scale * extent->size[VERTICAL]) - box[BOTTOM];
    return hidden * remaining_share(extent, box, VERTICAL);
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
    if (edge_place_is_stationary(place) && edge_place_contains(place, box)) {
        expected_left = (place->box[LEFT] + place->box[RIGHT] - width) / 2;
    }
    double left_share = (box[LEFT] - expected_left) / missing;
    if (is_at_border(frame, box, LEFT) != is_at_border(frame, box, RIGHT)) {
        left_share = is_at_border(frame, box, LEFT);
    } else if (left_share < FREE_EDGE) {
        left_share = 0;
    } else if (left_share > 1 - FREE_EDGE) {
        left_share = 1;
    } else if (!edge_place_is_resting(&track->place)) {
        return; /* it has become narrower on both sides */
    }

    bool is_same_side = extent->cuts[HORIZONTAL].hidden * (1 - 2 * left_share) > 0;
    if (is_same_side) {
        missing *= remaining_share(extent, box, HORIZONTAL);
    }
    box[LEFT] -= left_share * missing;
    box[RIGHT] += (1 - left_share) * missing;
}

void edge_extent_start(edge_track *track, const double box[4])
{
    track->extent = (edge_extent){
        .size = {box_side(box, HORIZONTAL), box_side(box, VERTICAL)},
        .wobble = {FIRST_WOBBLE, FIRST_WOBBLE},
        .ground = box[BOTTOM],
    };
    memcpy(track->extent.detected, box, sizeof track->extent.detected);
    memcpy(track->extent.completed, box, sizeof track->extent.completed);
    memcpy(track->whole_box, box, sizeof track->whole_box);
}

bool edge_extent_complete(const edge_track *track, const edge_tracker_frame *frame,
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

bool edge_extent_is_cut(const edge_extent *extent)
{
    return extent->cuts[HORIZONTAL].hidden != 0 || extent->cuts[VERTICAL].hidden != 0;
}

/* Returns by how much `whole` suddenly reaches lower than the object was thought to. */
static double uncovered_below(const edge_track *track, const edge_tracker_frame *frame,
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
    bool is_sudden = uncovered > SMALLEST_UNCOVERING * height;
    return is_sudden && !has_same_shape(extent, whole) ? uncovered : 0;
}

/* Returns the weight of this frame in what the track remembers. */
static double gain_of(const edge_track *track, int axis)
{
    double stood = (double)time_minus(track->place.until, track->place.since) / 1e9;
    /* A box that shrinks in its place may be covered slowly from the side, but not from below. */
    bool stays = axis == HORIZONTAL || is_standing(track);
    double memory = clamp(stays ? stood : 0, MOVING_MEMORY, STANDING_MEMORY);
    double of_new_track = 2 / (fmax((double)track->hits, 1) + 1);
    return fmax(1 - exp(-track->unseen_seconds / memory), of_new_track);
}

static void follow_size(edge_track *track, const edge_tracker_frame *frame, const double whole[4],
                        int axis)
{
    edge_extent *extent = &track->extent;
    double error = share_of_size(extent, whole, axis) - 1;
    bool was_at_border = is_at_border(frame, extent->detected, axis) ||
                         is_at_border(frame, extent->detected, axis + 2);
    bool is_oversized = error > LARGEST_GROWTH;
    extent->oversized[axis] = is_oversized ? extent->oversized[axis] + track->unseen_seconds : 0;
    if (is_oversized && (was_at_border || extent->oversized[axis] > LASTING_GROWTH)) {
        extent->size[axis] = box_side(whole, axis);
        return;
    }

    double change = box_side(whole, axis) - box_side(extent->completed, axis);
    double wobble = fmin(fabs(change) / extent->size[axis], LARGEST_WOBBLE);
    extent->wobble[axis] += WOBBLE_GAIN * (wobble - extent->wobble[axis]);
    if (track->hits > KNOWN_HITS) {
        error = fmin(error, LARGEST_GROWTH);
    }
    extent->size[axis] =
        fmax(extent->size[axis] * (1 + gain_of(track, axis) * error), SHORTEST_SIDE);
}

/* This is an alpha-beta filter with the gains of Benedict and Bordner. */
static void follow_ground(edge_track *track, const edge_tracker_frame *frame, double bottom)
{
    edge_extent *extent = &track->extent;
    double gain = is_at_border(frame, extent->detected, BOTTOM) ? 1 : gain_of(track, VERTICAL);
    extent->ground += extent->ground_velocity * track->unseen_seconds;
    double residual = bottom - extent->ground;
    extent->ground += gain * residual;
    extent->ground_velocity += square(gain) / (2 - gain) * residual / track->unseen_seconds;
}

/* Records the cut on `axis`. The size and the ground follow only a detection that has none. */
static void follow_axis(edge_track *track, const edge_tracker_frame *frame,
                        const double detected[4], const double whole[4], int axis)
{
    edge_extent *extent = &track->extent;
    edge_cut *cut = &extent->cuts[axis];
    double hidden = (whole[axis] - detected[axis]) + (whole[axis + 2] - detected[axis + 2]);
    bool has_begun = hidden != 0 && hidden * cut->hidden <= 0;
    bool has_ended = hidden == 0 && cut->hidden != 0;
    cut->hidden = hidden;

    if (has_begun) {
        memcpy(cut->first_box, detected, sizeof cut->first_box);
    } else if (has_ended && remaining_share(extent, detected, axis) < FADED) {
        extent->size[axis] = box_side(whole, axis); /* the cut has faded, so this is its size */
    } else if (hidden == 0) {
        follow_size(track, frame, whole, axis);
    }

    if (axis == VERTICAL && (has_begun || has_ended)) {
        extent->ground = whole[BOTTOM];
    } else if (axis == VERTICAL && hidden == 0) {
        follow_ground(track, frame, whole[BOTTOM]);
    }
}

/* Returns the bottom of `whole` with less jitter. It lags by at most one frame, and not at all
 * while the top moves with it. */
static double smoothed_bottom(const edge_extent *extent, const double whole[4])
{
    if (extent->uncovered != 0 || extent->cuts[VERTICAL].hidden != 0) {
        return whole[BOTTOM];
    }
    double limit = LARGEST_SMOOTHING * extent->size[VERTICAL];
    double smoothed = clamp(extent->ground, whole[BOTTOM] - limit, whole[BOTTOM] + limit);
    double moved = extent->completed[BOTTOM] + common_move(extent->completed, whole, VERTICAL);
    return clamp(smoothed, moved, whole[BOTTOM]);
}

void edge_extent_update(edge_track *track, const edge_tracker_frame *frame,
                        const double detected[4])
{
    edge_extent *extent = &track->extent;
    double whole[4];
    edge_extent_complete(track, frame, detected, whole);
    extent->uncovered = uncovered_below(track, frame, whole);
    follow_axis(track, frame, detected, whole, HORIZONTAL);
    follow_axis(track, frame, detected, whole, VERTICAL);

    memcpy(track->whole_box, whole, sizeof whole);
    track->whole_box[BOTTOM] = smoothed_bottom(extent, whole);
    memcpy(extent->detected, detected, sizeof extent->detected);
    memcpy(extent->completed, whole, sizeof whole);
}

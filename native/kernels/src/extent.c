#include "extent.h"

#include "completion.h"
#include "edges.h"
#include "place.h"

#include <string.h>

/* The time constants of the size and the ground, in seconds, for a moving and a standing object. */
#define MOVING_MEMORY 0.6
#define STANDING_MEMORY 4.0
#define LASTING_GROWTH 2.0 /* seconds; a box may briefly include a neighbour */

/* Shares of a side. */
#define FIRST_WOBBLE 0.06
#define LARGEST_WOBBLE 0.15
#define LARGEST_GROWTH 0.1 /* per time constant, unless it lasts */
#define LARGEST_SMOOTHING 0.1
#define SMALLEST_JUMP 0.15

#define WOBBLE_GAIN 0.1

void edge_extent_start(edge_track *track, const double box[4])
{
    track->extent = (edge_extent){
        .size = {box_side(box, HORIZONTAL), box_side(box, VERTICAL)},
        .wobble = {FIRST_WOBBLE, FIRST_WOBBLE},
        .recent_height = box_side(box, VERTICAL),
        .ground = box[BOTTOM],
    };
    memcpy(track->extent.detected, box, sizeof track->extent.detected);
    memcpy(track->extent.completed, box, sizeof track->extent.completed);
    memcpy(track->whole_box, box, sizeof track->whole_box);
}

bool edge_extent_is_cut(const edge_extent *extent)
{
    return extent->cuts[HORIZONTAL].hidden != 0 || extent->cuts[VERTICAL].hidden != 0;
}

static bool is_standing(const edge_track *track)
{
    return edge_place_is_resting(&track->place) && track->place.until == track->matched;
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
    double error = box_side(whole, axis) / extent->size[axis] - 1;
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
    if (is_standing(track) && edge_place_is_stationary(&track->place)) {
        extent->ground_velocity = 0; /* with so low a gain, it would drift for long */
    }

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
    } else if (has_ended && edge_cut_has_faded(track, detected, axis)) {
        extent->size[axis] = box_side(whole, axis);
    } else if (hidden == 0) {
        follow_size(track, frame, whole, axis);
    }

    if (axis == HORIZONTAL) {
        return;
    }
    if (has_begun || (has_ended && !edge_place_is_parked_around(&track->place, detected))) {
        extent->ground = whole[BOTTOM];
    } else if (hidden == 0) {
        follow_ground(track, frame, whole[BOTTOM]);
    } else if (edge_shrinks_suddenly(track, detected)) { /* the cut is still beginning */
        extent->ground += common_move(cut->first_box, detected, VERTICAL);
        memcpy(cut->first_box, detected, sizeof cut->first_box);
    }
}

/* Returns the bottom of `whole` with less jitter. It lags by at most one frame, and not at all
 * while it keeps its direction or the top moves with it. */
static double smoothed_bottom(const edge_extent *extent, const double whole[4])
{
    double step = whole[BOTTOM] - extent->completed[BOTTOM];
    bool keeps_direction = step * extent->bottom_steps[0] > 0 && step * extent->bottom_steps[1] > 0;
    if (keeps_direction || extent->uncovered != 0 || extent->cuts[VERTICAL].hidden != 0) {
        return whole[BOTTOM];
    }
    double limit = LARGEST_SMOOTHING * extent->size[VERTICAL];
    double smoothed = clamp(extent->ground, whole[BOTTOM] - limit, whole[BOTTOM] + limit);
    double moved = extent->completed[BOTTOM] + common_move(extent->completed, whole, VERTICAL);
    return clamp(smoothed, moved, whole[BOTTOM]);
}

/* Returns whether the last bottom was much too low, since that of `box` is where it was before. */
static bool returns_from_jump(const edge_extent *extent, const double box[4])
{
    double jump = extent->bottom_steps[0];
    double remainder = jump + box[BOTTOM] - extent->completed[BOTTOM];
    return jump > SMALLEST_JUMP * box_side(box, VERTICAL) && fabs(remainder) < jump / 3;
}

void edge_extent_update(edge_track *track, const edge_tracker_frame *frame,
                        const double detected[4])
{
    edge_extent *extent = &track->extent;
    if (returns_from_jump(extent, detected)) { /* so that the outlier lasts only one frame */
        extent->ground = detected[BOTTOM];
        extent->ground_velocity = 0;
    }

    double whole[4];
    edge_complete_box(track, frame, detected, whole);
    extent->uncovered = edge_uncovered_below(track, frame, whole);
    follow_axis(track, frame, detected, whole, HORIZONTAL);
    follow_axis(track, frame, detected, whole, VERTICAL);

    memcpy(track->whole_box, whole, sizeof whole);
    track->whole_box[BOTTOM] = smoothed_bottom(extent, whole);
    extent->bottom_steps[1] = extent->bottom_steps[0];
    extent->bottom_steps[0] = whole[BOTTOM] - extent->completed[BOTTOM];
    extent->recent_height +=
        edge_recent_gain(track) * (box_side(detected, VERTICAL) - extent->recent_height);
    memcpy(extent->detected, detected, sizeof extent->detected);
    memcpy(extent->completed, whole, sizeof whole);
}

/* place.h - where a tracked object was stationary, so that its track survives an occlusion. */
#ifndef EDGE_PLACE_H
#define EDGE_PLACE_H

#include <edgesdk/tracker.h>

#include <stdbool.h>

#define SECOND INT64_C(1000000000)

/* Returns a - b. It wraps instead of overflowing, because times may come from another node. */
static inline int64_t time_minus(int64_t a, int64_t b)
{
    return (int64_t)((uint64_t)a - (uint64_t)b);
}

/* Returns the place of a track that has just arrived at `box`. */
edge_place edge_place_start(const double box[4], int64_t now);

/* Records that the track was detected at `box`. */
void edge_place_see(edge_place *place, const double box[4], int64_t now);

bool edge_place_is_stationary(const edge_place *place);

/* Returns whether the track has stopped, though perhaps too briefly to be stationary. */
bool edge_place_is_resting(const edge_place *place);

/* Records that no frame was analysed for `gap`. If the object `stayed`, it stood there meanwhile.
 */
void edge_place_skip(edge_place *place, int64_t gap, bool stayed);

bool edge_place_contains(const edge_place *place, const double box[4]);

/* Returns whether the track is stationary, and `box` is within its place. */
bool edge_place_is_parked_around(const edge_place *place, const double box[4]);

/* Returns how long the track may stay unseen, given the tracker's `lost`; 0 if it moves. */
double edge_place_patience(const edge_place *place, double lost);

#endif

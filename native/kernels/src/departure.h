/* departure.h - tells an object that leaves the frame from the next one, which enters there. */
#ifndef EDGE_DEPARTURE_H
#define EDGE_DEPARTURE_H

#include <edgesdk/tracker.h>

#include <stdbool.h>

/* Returns whether the object of a missed `track` is now wholly outside the frame. */
bool edge_has_departed(const edge_track *track, const edge_tracker_frame *frame);

/* Returns whether `track` was last seen on its way out, and `box` shows another object. */
bool edge_is_newcomer(const edge_track *track, const edge_tracker_frame *frame,
                      const double box[4]);

#endif

/* association.h - matches a frame's detections to tracks, in passes from the most certain. */
#ifndef EDGE_ASSOCIATION_H
#define EDGE_ASSOCIATION_H

#include "assignment.h"

#include <edgesdk/tracker.h>

#include <math.h>
#include <stdbool.h>

/* Returns the box of detection `i`, or NULL if it is not finite. */
static inline const double *frame_box(const edge_tracker_frame *frame, uint32_t i)
{
    const double *box = frame->boxes + 4 * (size_t)i;
    return isfinite(box[0]) && isfinite(box[1]) && isfinite(box[2]) && isfinite(box[3]) ? box
                                                                                        : NULL;
}

/* Returns for how long after its last match a moving `track` can be found again. */
double edge_retention(const edge_track *track, const edge_tracker_frame *frame);

/* Stores the index of each detection's track, or UNMATCHED, in `track_of`. Restarts the filter of a
 * track that is found at its place. Uses 40 bytes per detection and 54 per track of `arena`. */
void edge_associate(edge_tracker *tracker, const edge_tracker_frame *frame, int32_t *track_of,
                    struct arena arena);

#endif

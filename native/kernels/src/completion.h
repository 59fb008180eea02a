/* completion.h - decides which part of a tracked object a detection lacks. The track's filter must
 * have predicted the detection's frame. */
#ifndef EDGE_COMPLETION_H
#define EDGE_COMPLETION_H

#include <edgesdk/tracker.h>

#include <stdbool.h>

#define KNOWN_HITS 3 /* after which a track's size and motion are known */

/* Stores the whole box of `track`, supposing that `detected` shows it. Returns whether that is
 * larger than `detected`. */
bool edge_complete_box(const edge_track *track, const edge_tracker_frame *frame,
                       const double detected[4], double whole[4]);

/* Returns by how many pixels `whole` suddenly reaches lower than the object was thought to. */
double edge_uncovered_below(const edge_track *track, const edge_tracker_frame *frame,
                            const double whole[4]);

/* Returns whether the cut on `axis` has travelled so far that `box` must be the whole object. */
bool edge_cut_has_faded(const edge_track *track, const double box[4], int axis);

/* Returns whether the height has fallen to that of `box` faster than motion explains. */
bool edge_shrinks_suddenly(const edge_track *track, const double box[4]);

/* Returns the weight of this frame in the track's recent height. */
double edge_recent_gain(const edge_track *track);

#endif

/* confirmation.h - decides when a new track has shown enough to be reported as an object. */
#ifndef EDGE_CONFIRMATION_H
#define EDGE_CONFIRMATION_H

#include <edgesdk/tracker.h>

#include <stdbool.h>

/* Returns whether a detection with `score` is followed until it reaches the score `start`. */
bool edge_is_worth_following(const edge_tracker *tracker, double score);

/* Adds the `score` of a detection to the evidence of its `track`. */
void edge_add_evidence(const edge_tracker *tracker, const edge_tracker_frame *frame,
                       edge_track *track, double score);

/* Returns whether a detection is the first good one of a candidate that has not travelled. That
 * score may be luck, so the weaker ones before it are no evidence. */
bool edge_starts_anew(const edge_tracker *tracker, const edge_track *track, const double box[4],
                      double score);

/* Returns whether the unconfirmed `track`, which this frame has matched, gets an id. Its first box
 * moves along while it is an end of a tracked vehicle. */
bool edge_review_track(const edge_tracker *tracker, const edge_tracker_frame *frame,
                       edge_track *track);

#endif

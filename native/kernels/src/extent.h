/* extent.h - follows an object's size and its place on the ground, and gives its whole box. */
#ifndef EDGE_EXTENT_H
#define EDGE_EXTENT_H

#include <edgesdk/tracker.h>

#include <stdbool.h>

/* Sets the extent and the whole box of a `track` of which only `box` is known. */
void edge_extent_start(edge_track *track, const double box[4]);

/* Updates the extent and the whole box of `track`. Call it before updating its other fields. */
void edge_extent_update(edge_track *track, const edge_tracker_frame *frame,
                        const double detected[4]);

/* Returns whether the last detection lacked a part of the object. */
bool edge_extent_is_cut(const edge_extent *extent);

#endif

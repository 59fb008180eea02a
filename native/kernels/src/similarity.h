/* similarity.h - how well a detection fits a track. Boxes are x1, y1, x2, y2. */
#ifndef EDGE_SIMILARITY_H
#define EDGE_SIMILARITY_H

#include <edgesdk/tracker.h>

/* What every comparison with a box needs, computed once per frame. */
struct outline {
    double size; /* the square root of the area */
    double log_width, log_height;
};

struct outline edge_outline_of(const double box[4]);

double edge_iou(const double a[4], const double b[4]);

/* Returns the share of the smaller box that lies in the other. */
double edge_contained_share(const double a[4], const double b[4]);

/* Returns the negative log likelihood that `box` shows the object of `track`, whose predicted box
 * has the outline `expected`. It is about 0 for a perfect match, and grows with the distance in
 * sizes of the object, so the boxes need not overlap. Any result from `limit` up may stand for a
 * larger one. */
double edge_match_cost(const edge_track *track, const struct outline *expected, const double box[4],
                       const struct outline *detected, double limit);

#endif

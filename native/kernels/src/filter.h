/* filter.h - the Kalman filter of a track. Boxes are x1, y1, x2, y2. */
#ifndef EDGE_FILTER_H
#define EDGE_FILTER_H

#include <edgesdk/tracker.h>

enum { CENTRE_X, CENTRE_Y, ASPECT, HEIGHT };
enum { LEFT, TOP, RIGHT, BOTTOM };
enum { HORIZONTAL, VERTICAL };

#define JITTER 0.07        /* the standard deviation of a detected centre, in sizes of the box */
#define SHORTEST_SIDE 1e-3 /* pixels */

static inline double square(double value)
{
    return value * value;
}

/* Returns the length of a box's side along `axis` (0 or 1), which is never zero. */
static inline double box_side(const double box[4], int axis)
{
    double side = box[axis + 2] - box[axis];
    return side < SHORTEST_SIDE ? SHORTEST_SIDE : side;
}

/* Returns a filter at `box`, whose velocity is unknown. */
edge_filter edge_filter_start(const double box[4]);

void edge_filter_predict(edge_filter *filter, double seconds);

void edge_filter_update(edge_filter *filter, const double box[4]);

/* Returns the speed of the box's centre, in box heights per second. */
double edge_filter_speed(const edge_filter *filter);

/* Stores the box that the filter expects. */
void edge_filter_box(const edge_filter *filter, double box[4]);

#endif

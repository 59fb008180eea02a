/* edges.h - compares the edges of boxes, which are x1, y1, x2, y2. */
#ifndef EDGE_EDGES_H
#define EDGE_EDGES_H

#include "filter.h"

#include <math.h>
#include <stdbool.h>

#define BORDER 0.01        /* of the frame */
#define VEHICLE_ASPECT 0.8 /* people are narrower */

#define VEHICLES (-101) /* the label that edgesdk/graph/operators/objects/classes.py gives them */

struct move {
    double x, y;
};

/* Returns the number from `a` to `b`, in either order, that is closest to `value`. */
static inline double clamp(double value, double a, double b)
{
    return fmin(fmax(value, fmin(a, b)), fmax(a, b));
}

/* Returns how far both edges on `axis` have moved in the same direction. */
static inline double common_move(const double from[4], const double to[4], int axis)
{
    return clamp(0, to[axis] - from[axis], to[axis + 2] - from[axis + 2]);
}

static inline struct move centre_move(const double from[4], const double to[4])
{
    return (struct move){(to[LEFT] + to[RIGHT] - from[LEFT] - from[RIGHT]) / 2,
                         (to[TOP] + to[BOTTOM] - from[TOP] - from[BOTTOM]) / 2};
}

/* A box's size is the square root of its area. */
static inline bool is_longer(struct move move, double sizes, const double box[4])
{
    double area = box_side(box, HORIZONTAL) * box_side(box, VERTICAL);
    return square(move.x) + square(move.y) > square(sizes) * area;
}

static inline bool may_be_vehicle(const double box[4])
{
    return box_side(box, HORIZONTAL) > VEHICLE_ASPECT * box_side(box, VERTICAL);
}

static inline double side_ratio(const double from[4], const double to[4], int axis)
{
    return box_side(to, axis) / box_side(from, axis);
}

static inline bool is_at_border(const edge_tracker_frame *frame, const double box[4], int edge)
{
    double side = edge % 2 == HORIZONTAL ? frame->width : frame->height;
    double distance = edge < RIGHT ? box[edge] : side - box[edge];
    return side > 0 && fabs(distance) <= BORDER * side;
}

#endif

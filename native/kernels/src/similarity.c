#include "similarity.h"

#include "filter.h"

#include <math.h>
#include <stdbool.h>

/* Standard deviations of the logarithm of a box's side. */
#define HEIGHT_CHANGE 0.18
#define WIDTH_CHANGE 0.36 /* arms and legs swing */
#define GROWTH 0.25       /* more for each size travelled, through perspective */
#define FARTHEST 4.0      /* sizes travelled, beyond which the tolerance grows no more */

#define JUMP_COST 2.0 /* a wider tolerance makes each match less likely */
#define MISS_COST 0.4 /* for each frame that missed the track */
#define COSTLY_MISSES 2

/* Objects start and stop more abruptly than the filter expects. So close to a track that was just
 * seen, a cost above this grows with the distance, instead of with its square. */
#define ABRUPT_COST 3.0
#define ABRUPT_REACH 0.7 /* sizes */

static double extent(double from, double to)
{
    return to > from ? to - from : 0;
}

static double shared_extent(const double *a, const double *b)
{
    return extent(a[0] > b[0] ? a[0] : b[0], a[2] < b[2] ? a[2] : b[2]);
}

static double area(const double *box)
{
    return extent(box[0], box[2]) * extent(box[1], box[3]);
}

double edge_iou(const double a[4], const double b[4])
{
    double shared = shared_extent(a, b) * shared_extent(a + 1, b + 1);
    if (shared == 0) {
        return 0;
    }
    double joined = area(a) + area(b) - shared;
    return shared / (joined < 1e-9 ? 1e-9 : joined);
}

double edge_contained_share(const double a[4], const double b[4])
{
    double shared = shared_extent(a, b) * shared_extent(a + 1, b + 1);
    return shared > 0 ? shared / fmin(area(a), area(b)) : 0;
}

struct outline edge_outline_of(const double box[4])
{
    double width = box_side(box, 0), height = box_side(box, 1);
    return (struct outline){sqrt(width * height), log(width), log(height)};
}

double edge_match_cost(const edge_track *track, const struct outline *expected, const double box[4],
                       const struct outline *detected, double limit)
{
    const edge_filter *f = &track->filter;
    double jitter = square(JITTER * expected->size);
    double residual_x = (box[0] + box[2]) / 2 - f->position[CENTRE_X];
    double residual_y = (box[1] + box[3]) / 2 - f->position[CENTRE_Y];
    double variance_x = f->position_variance[CENTRE_X] + jitter;
    double variance_y = f->position_variance[CENTRE_Y] + jitter;

    /* An object that has come closer also moves faster in the image. */
    double scale = detected->size > expected->size ? detected->size / expected->size : 1;
    double distance = square(residual_x) / variance_x + square(residual_y) / variance_y;
    double cost = distance / square(scale) / 2;
    bool is_close = square(residual_x) + square(residual_y) < square(ABRUPT_REACH * expected->size);
    if (is_close && cost > ABRUPT_COST && track->id != 0 && track->misses == 0) {
        cost = 2 * sqrt(cost * ABRUPT_COST) - ABRUPT_COST;
    }
    if (!(cost < limit)) {
        return limit; /* as for most pairs, which saves the logarithms */
    }
    cost += log(variance_x / jitter * variance_y / jitter) / 2;

    double frames = track->unseen_seconds * EDGE_FILTER_FPS;
    double travelled = square(residual_x + f->velocity[CENTRE_X] * frames) +
                       square(residual_y + f->velocity[CENTRE_Y] * frames);
    double growth = square(GROWTH) * fmin(travelled / square(expected->size), square(FARTHEST));
    double width_variance = square(WIDTH_CHANGE) + growth;
    double height_variance = square(HEIGHT_CHANGE) + growth;
    cost += square(detected->log_width - expected->log_width) / width_variance / 2;
    cost += square(detected->log_height - expected->log_height) / height_variance / 2;
    cost += JUMP_COST * log(height_variance / square(HEIGHT_CHANGE) * square(scale)) / 2;

    return cost + MISS_COST * (track->misses < COSTLY_MISSES ? track->misses : COSTLY_MISSES);
}

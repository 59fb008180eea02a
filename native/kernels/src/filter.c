#include "filter.h"

#include <math.h>

/* Standard deviations, in sizes of the box and seconds. */
#define FIRST_SPEED 3.5   /* of a new track that is as wide as it is high */
#define TURN 0.2          /* the change of velocity in a second, from rest */
#define TURN_BY_SPEED 0.6 /* the same, as a share of the velocity */
#define UPWARDS 0.4 /* the share of these that applies upwards: cameras look along the ground */
#define FASTEST_ASPECT 2.0 /* wide objects are vehicles, which are faster than people */
/* Standard deviations, as shares of the aspect or the height. */
#define SHAPE_JITTER 0.1
#define SHAPE_DRIFT 0.3 /* in a second */

static const double share_by_axis[2] = {1, UPWARDS};

static void measure(const double box[4], double position[4])
{
    position[CENTRE_X] = (box[0] + box[2]) / 2;
    position[CENTRE_Y] = (box[1] + box[3]) / 2;
    position[HEIGHT] = box_side(box, 1);
    position[ASPECT] = box_side(box, 0) / position[HEIGHT];
}

/* Returns the square root of the box's area. */
static double size_of(const edge_filter *f)
{
    return fmax(f->position[HEIGHT] * sqrt(fabs(f->position[ASPECT])), SHORTEST_SIDE);
}

edge_filter edge_filter_start(const double box[4])
{
    edge_filter f = {0};
    measure(box, f.position);

    double speed = FIRST_SPEED * size_of(&f) * fmin(f.position[ASPECT], FASTEST_ASPECT);
    for (int k = CENTRE_X; k <= CENTRE_Y; k++) {
        f.position_variance[k] = square(JITTER * size_of(&f));
        f.velocity_variance[k] = square(speed * share_by_axis[k] / EDGE_FILTER_FPS);
    }
    for (int k = ASPECT; k <= HEIGHT; k++) {
        f.position_variance[k] = square(SHAPE_JITTER * f.position[k]);
    }
    return f;
}

void edge_filter_predict(edge_filter *f, double seconds)
{
    double frames = seconds * EDGE_FILTER_FPS;
    double turn = TURN * size_of(f) / EDGE_FILTER_FPS;

    /* The acceleration is white noise, so the result does not depend on the frame rate. */
    for (int k = CENTRE_X; k <= CENTRE_Y; k++) {
        double noise = square(turn * share_by_axis[k]) + square(TURN_BY_SPEED * f->velocity[k]);
        noise *= seconds;
        f->position[k] += frames * f->velocity[k];
        f->position_variance[k] += 2 * frames * f->covariance[k];
        f->position_variance[k] += square(frames) * (f->velocity_variance[k] + noise / 3);
        f->covariance[k] += frames * (f->velocity_variance[k] + noise / 2);
        f->velocity_variance[k] += noise;
    }
    for (int k = ASPECT; k <= HEIGHT; k++) {
        f->position_variance[k] += seconds * square(SHAPE_DRIFT * f->position[k]);
    }
}

void edge_filter_update(edge_filter *f, const double box[4])
{
    double measured[4];
    measure(box, measured);

    double jitter = square(JITTER * size_of(f));
    for (int k = CENTRE_X; k <= CENTRE_Y; k++) {
        double expected = f->position_variance[k] + jitter;
        double gain = f->position_variance[k] / expected;
        double velocity_gain = f->covariance[k] / expected;
        double residual = measured[k] - f->position[k];
        f->position[k] += gain * residual;
        f->velocity[k] += velocity_gain * residual;
        f->velocity_variance[k] =
            fmax(f->velocity_variance[k] - velocity_gain * f->covariance[k], 0);
        f->position_variance[k] *= 1 - gain;
        f->covariance[k] *= 1 - gain;
    }
    for (int k = ASPECT; k <= HEIGHT; k++) {
        double expected = f->position_variance[k] + square(SHAPE_JITTER * f->position[k]);
        double gain = expected > 0 ? f->position_variance[k] / expected : 1;
        f->position[k] += gain * (measured[k] - f->position[k]);
        f->position_variance[k] *= 1 - gain;
    }
}

void edge_filter_box(const edge_filter *f, double box[4])
{
    double height = f->position[HEIGHT], width = f->position[ASPECT] * height;
    box[0] = f->position[CENTRE_X] - width / 2;
    box[1] = f->position[CENTRE_Y] - height / 2;
    box[2] = f->position[CENTRE_X] + width / 2;
    box[3] = f->position[CENTRE_Y] + height / 2;
}

double edge_filter_speed(const edge_filter *filter)
{
    double pixels = hypot(filter->velocity[CENTRE_X], filter->velocity[CENTRE_Y]);
    return pixels * EDGE_FILTER_FPS / fmax(filter->position[HEIGHT], SHORTEST_SIDE);
}

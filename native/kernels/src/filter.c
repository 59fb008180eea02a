#include "filter.h"

#include <math.h>

/* Standard deviations, in heights of the box. */
#define POSITION (1.0 / 20)
#define VELOCITY (1.0 / 160)

/* Returns the variance of coordinate `k`. That of the aspect does not depend on the height. */
static double noise(int k, double height, double scale, double of_aspect)
{
    double deviation = k == ASPECT ? of_aspect : scale * height;
    return deviation * deviation;
}

static void measure(const double box[4], double position[4])
{
    position[CENTRE_X] = (box[0] + box[2]) / 2;
    position[CENTRE_Y] = (box[1] + box[3]) / 2;
    position[HEIGHT] = box_side(box, 1);
    position[ASPECT] = box_side(box, 0) / position[HEIGHT];
}

edge_filter edge_filter_start(const double box[4])
{
    edge_filter f = {0};
    measure(box, f.position);
    for (int k = 0; k < 4; k++) {
        f.position_variance[k] = noise(k, f.position[HEIGHT], 2 * POSITION, 1e-2);
        f.velocity_variance[k] = noise(k, f.position[HEIGHT], 10 * VELOCITY, 1e-5);
    }
    return f;
}

void edge_filter_predict(edge_filter *f, double frames)
{
    double height = f->position[HEIGHT];
    for (int k = 0; k < 4; k++) {
        f->position[k] += frames * f->velocity[k];
        f->position_variance[k] +=
            2 * frames * f->covariance[k] + frames * frames * f->velocity_variance[k];
        f->position_variance[k] += frames * noise(k, height, POSITION, 1e-2);
        f->covariance[k] += frames * f->velocity_variance[k];
        f->velocity_variance[k] += frames * noise(k, height, VELOCITY, 1e-5);
    }
}

void edge_filter_update(edge_filter *f, const double box[4])
{
    double height = f->position[HEIGHT];
    double measured[4];
    measure(box, measured);
    for (int k = 0; k < 4; k++) {
        double variance = f->position_variance[k], covariance = f->covariance[k];
        double expected = variance + noise(k, height, POSITION, 1e-1);
        double gain = variance / expected, velocity_gain = covariance / expected;
        double residual = measured[k] - f->position[k];
        f->position[k] += gain * residual;
        f->velocity[k] += velocity_gain * residual;
        f->position_variance[k] -= gain * variance;
        f->covariance[k] -= gain * covariance;
        f->velocity_variance[k] -= velocity_gain * covariance;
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
    return pixels * EDGE_FILTER_FPS / fmax(filter->position[HEIGHT], 1e-3);
}

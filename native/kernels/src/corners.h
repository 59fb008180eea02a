/* corners.h - the geometry of float boxes, which are x1, y1, x2, y2.
 *
 * Each operation rounds to float, in the order of the reference in tests/kernels.
 */
#ifndef EDGE_CORNERS_H
#define EDGE_CORNERS_H

#include <math.h>
#include <stdbool.h>

#define MIN_UNION_AREA 1e-6f

static inline float larger(float a, float b)
{
    return a > b ? a : b;
}

static inline float smaller(float a, float b)
{
    return a < b ? a : b;
}

static inline float area_of(const float box[4])
{
    return larger(box[2] - box[0], 0) * larger(box[3] - box[1], 0);
}

/* Returns the side of a square with the area of the box. */
static inline float object_size(const float box[4])
{
    return sqrtf(area_of(box));
}

static inline bool intersect(const float a[4], const float b[4])
{
    return a[0] < b[2] && b[0] < a[2] && a[1] < b[3] && b[1] < a[3];
}

static inline void clip_box(float box[4], const float limits[4])
{
    for (int axis = 0; axis < 2; axis++) {
        box[axis] = larger(box[axis], limits[axis]);
        box[axis + 2] = smaller(box[axis + 2], limits[axis + 2]);
    }
}

static inline void extend_box(float box[4], const float other[4])
{
    for (int axis = 0; axis < 2; axis++) {
        box[axis] = smaller(other[axis], box[axis]);
        box[axis + 2] = larger(other[axis + 2], box[axis + 2]);
    }
}

static inline float shared_area(const float a[4], const float b[4])
{
    float shared[4] = {a[0], a[1], a[2], a[3]};
    clip_box(shared, b);
    return area_of(shared);
}

static inline float iou_of(const float a[4], const float b[4])
{
    float shared = shared_area(a, b);
    return shared / larger(area_of(a) + area_of(b) - shared, MIN_UNION_AREA);
}

#endif

/* Relates boxes to the patches of a mosaic, and to each other. */
#include "corners.h"

#include <edgesdk/regions.h>

static int32_t owner_of(const float box[4], const edge_patch *patches, uint32_t count,
                        float min_share)
{
    int32_t owner = -1;
    for (uint32_t i = 0; i < count; i++) {
        if (shared_area(box, patches[i].place) > 0) {
            if (owner >= 0) {
                return -1;
            }
            owner = (int32_t)i;
        }
    }
    bool is_held = owner >= 0 && shared_area(box, patches[owner].place) > min_share * area_of(box);
    return is_held ? owner : -1;
}

static void to_frame(float point[2], const edge_patch *patch)
{
    for (int axis = 0; axis < 2; axis++) {
        float start = patch->region[axis];
        float end = patch->region[axis + 2];
        float step = (end - start) / (patch->place[axis + 2] - patch->place[axis]);
        float position = (point[axis] - patch->place[axis]) * step + start;
        point[axis] = smaller(end, larger(start, position));
    }
}

void edge_mosaic_unpack(const edge_patch *patches, uint32_t patch_count, float min_share,
                        float *boxes, uint32_t count, float *points, uint32_t point_count,
                        int32_t *owners)
{
    for (size_t row = 0; row < count; row++) {
        float *box = boxes + 4 * row;
        owners[row] = owner_of(box, patches, patch_count, min_share);
        if (owners[row] < 0) {
            continue;
        }

        const edge_patch *patch = &patches[owners[row]];
        to_frame(box, patch);
        to_frame(box + 2, patch);
        for (size_t k = 0; k < point_count; k++) {
            to_frame(points + 3 * (row * point_count + k), patch);
        }
    }
}

static bool share_area(const edge_corners *a, const edge_corners *b)
{
    return a->x1 < b->x2 && b->x1 < a->x2 && a->y1 < b->y2 && b->y1 < a->y2 && a->x1 < a->x2 &&
           a->y1 < a->y2 && b->x1 < b->x2 && b->y1 < b->y2;
}

void edge_boxes_overlap(const edge_corners *boxes, uint32_t count, const edge_corners *others,
                        uint32_t other_count, uint8_t *overlaps)
{
    for (size_t row = 0; row < count; row++) {
        overlaps[row] = false;
        for (size_t k = 0; k < other_count && !overlaps[row]; k++) {
            overlaps[row] = share_area(&boxes[row], &others[k]);
        }
    }
}

void edge_boxes_measure(const float *boxes, uint32_t count, const float *scores, float min_score,
                        float *sizes, float *enclosing_sizes)
{
    for (size_t row = 0; row < count; row++) {
        const float *box = boxes + 4 * row;
        float x = (box[0] + box[2]) / 2;
        float y = (box[1] + box[3]) / 2;
        sizes[row] = object_size(box);
        enclosing_sizes[row] = 0;
        for (size_t k = 0; k < count; k++) {
            const float *other = boxes + 4 * k;
            bool encloses = other[0] <= x && x <= other[2] && other[1] <= y && y <= other[3];
            if (encloses && scores[k] >= min_score) {
                enclosing_sizes[row] = larger(object_size(other), enclosing_sizes[row]);
            }
        }
    }
}

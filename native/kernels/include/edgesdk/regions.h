/* regions.h - map the boxes in a mosaic to the frame, and merge those of overlapping regions.
 *
 * The conventions of image.h apply. A box is x1, y1, x2, y2. edgesdk/graph/regions explains the
 * terms and has the thresholds. Boxes and scores that are not finite are safe, but what becomes of
 * them is unspecified.
 */
#ifndef EDGESDK_REGIONS_H
#define EDGESDK_REGIONS_H

#include <stddef.h>
#include <stdint.h>

/* cffi: begin */
#define EDGE_MERGE_CANDIDATES 1000 /* only this many of the best boxes are merged */
/* Bytes of scratch memory per box, plus EDGE_MERGE_PAIR_SCRATCH times the square of the number of
 * candidates. */
#define EDGE_MERGE_SCRATCH 96
#define EDGE_MERGE_PAIR_SCRATCH 4

typedef struct edge_patch {
    float region[4]; /* in the frame */
    float place[4];  /* in the mosaic */
} edge_patch;

/* Sets `owners` to the patch that each of `count` boxes belongs to, or -1: the only one that it
 * overlaps, if that holds more than `min_share` of it. Converts such a box and its `point_count`
 * key points (x, y, confidence) in place to the frame's pixels, clipped to the patch. */
void edge_mosaic_unpack(const edge_patch *patches, uint32_t patch_count, float min_share,
                        float *boxes, uint32_t count, float *points, uint32_t point_count,
                        int32_t *owners);

typedef struct edge_region {
    float box[4];
    double scale;   /* by which it was scaled down */
    uint32_t count; /* of the boxes that were found in it */
} edge_region;

/* The geometry of one stream, and the thresholds of merging.py. */
typedef struct edge_merge_rules {
    float area[4]; /* its edges cut nothing off */
    float tile_scale, medium_size, min_object_size, scale_tolerance;
    float edge_margin, clear_score, credible_share, contained_share;
    float same_object_iou, duplicate_iou;
} edge_merge_rules;

/* Marks each of `count` boxes that lies in one of the regions, clear of its cutting edges, and at a
 * scale that would suit the box if it were `margin` times smaller. */
void edge_regions_show(const edge_merge_rules *rules, const edge_region *regions,
                       uint32_t region_count, const float *boxes, uint32_t count, float margin,
                       uint8_t *is_shown);

typedef struct edge_merge_job {
    const edge_region *regions;
    uint32_t region_count;
    uint32_t examined_count;     /* any regions after these hold repeated boxes, and show nothing */
    uint32_t count;              /* the sum of the regions' counts */
    const float *boxes, *scores; /* region by region */
    const int32_t *classes;
    /* The results, each with room for `count` entries. */
    float *merged_boxes; /* of the objects, best first */
    int32_t *best_rows;  /* for each object, the box that gives it its score and class */
    int32_t *owners;     /* for each box, the object whose extent it defines, or -1 */
} edge_merge_job;

/* Joins the boxes that show one object. Returns the number of objects, or -EINVAL. The work is
 * quadratic in the number of candidates. */
int edge_regions_merge(const edge_merge_rules *rules, const edge_merge_job *job, void *scratch,
                       size_t scratch_bytes);

typedef struct edge_corners {
    double x1, y1, x2, y2;
} edge_corners;

/* Marks each of `count` boxes that shares an area with any of `other_count` others. */
void edge_boxes_overlap(const edge_corners *boxes, uint32_t count, const edge_corners *others,
                        uint32_t other_count, uint8_t *overlaps);

/* Sets `sizes` to the side of a square with the area of each of `count` boxes. `enclosing_sizes`
 * gets the largest size among the boxes around each one's centre that reach `min_score`, or 0. */
void edge_boxes_measure(const float *boxes, uint32_t count, const float *scores, float min_score,
                        float *sizes, float *enclosing_sizes);
/* cffi: end */

#endif

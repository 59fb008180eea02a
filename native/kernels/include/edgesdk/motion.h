/* motion.h - the small grey copies of frames, and the motion in them.
 *
 * The conventions of image.h apply. Copies and masks are dense bytes, and a mask holds 0 or 1.
 * Outputs never overlap inputs. Each function returns -EINVAL for a size that is out of bounds, or
 * for too little scratch memory.
 */
#ifndef EDGESDK_MOTION_H
#define EDGESDK_MOTION_H

#include <edgesdk/image.h>

/* cffi: begin */
#define EDGE_GRID_SIDE_MAX 16384
/* Bytes of scratch memory per cell of a grid that is EDGE_GRID_SPARE cells wider and higher. */
#define EDGE_GRID_SCRATCH 20
#define EDGE_GRID_SPARE 2

/* The size of a copy or a mask. */
typedef struct edge_grid {
    int32_t width, height;
} edge_grid;

/* Sums over the counted pixels of a copy. */
typedef struct edge_lighting {
    int64_t count;
    int64_t brightness; /* of their levels */
    int64_t contrast;   /* of their distances from the median of their row */
} edge_lighting;

/* A cell has changed if it differs by more than `noise_factor` times the median difference. That
 * threshold is kept between the two limits, in grey levels. */
typedef struct edge_change_rule {
    double noise_factor, min_difference, max_difference;
    int32_t sample_step; /* between the rows and the columns from which medians are taken */
} edge_change_rule;

/* A group of cells that touch by an edge or a corner. */
typedef struct edge_blob {
    int32_t x1, y1, x2, y2; /* the ends are exclusive */
    int32_t area;
    double x, y; /* the centroid */
} edge_blob;

/* Copies the first plane of `image` to `out`. Each pixel is the mean of `oversampling` (2 or 4)
 * samples per side, mapped by `levels[256]` unless that is NULL. If `despeckle`, each sample is
 * first replaced by the median of its 3 x 3 neighbourhood. The bytes are those of OpenCV's
 * INTER_NEAREST, medianBlur and INTER_AREA. The scratch memory is that of the grid of samples. */
int edge_grey_shrink(const edge_image *image, edge_grid grid, int32_t oversampling, int despeckle,
                     const uint8_t *levels, uint8_t *out, void *scratch, size_t scratch_bytes);

/* Measures the lighting of `grey`. Without the mask `counted`, all pixels count, and the upper
 * median of each row is written to `medians`. With it, `medians` is an input. */
int edge_grey_measure(edge_grid grid, const uint8_t *grey, const uint8_t *counted, uint8_t *medians,
                      edge_lighting *lighting);

/* Subtracts `medians` from the rows of `grey`, multiplies by `gain`, and adds 128. */
int edge_grey_normalise(edge_grid grid, const uint8_t *grey, const uint8_t *medians, float gain,
                        uint8_t *out);

/* Marks the pixels that differ by more than `sensitivity`, within the mask `watched` unless that is
 * NULL. Returns their number. */
int edge_grey_compare(edge_grid grid, const uint8_t *grey, const uint8_t *reference,
                      const uint8_t *watched, uint8_t sensitivity, uint8_t *changed);

/* Marks the cells that differ by more than noise and exposure explain. Returns the number of cells
 * that touch a changed one. Cells in the mask `ignored`, which may be NULL, are marked, but enter
 * neither the medians nor that number. */
int edge_motion_changes(edge_grid grid, const uint8_t *grey, const uint8_t *reference,
                        const uint8_t *ignored, const edge_change_rule *rule, uint8_t *changed,
                        void *scratch, size_t scratch_bytes);

/* The next two functions return a number of blobs, and leave the blobs at the start of `scratch`.
 * They are in the order of OpenCV's labels: by their first block of 2 x 2 cells. */

/* Dilates the `cells` that are not `ignored` (which may be NULL) by one cell, and finds the blobs
 * that had `min_cells` or more before. */
int edge_motion_blobs(edge_grid grid, const uint8_t *cells, const uint8_t *ignored,
                      int32_t min_cells, void *scratch, size_t scratch_bytes);

/* Intersects `changed` with `foreground`, which may hold 0 or 255, and writes the opening of that
 * by 2 x 2 cells to `solid`. Finds its blobs of more than `min_area`. If there are any, `*specks`
 * is the number of blobs of any size that the opening has removed. If the intersection has no more
 * than `min_area` cells, `solid` is not written. */
int edge_motion_objects(edge_grid grid, const uint8_t *changed, const uint8_t *foreground,
                        double min_area, uint8_t *solid, int32_t *specks, void *scratch,
                        size_t scratch_bytes);

/* Marks each of `count` boxes (x1, y1, x2, y2) in which more than `share` of the `cells` are set.
 * The grid spans the box `area`. */
int edge_motion_affects(edge_grid grid, const uint8_t *cells, const double *area,
                        const double *boxes, size_t count, double share, uint8_t *affected);
/* cffi: end */

#endif

/* boxes.h - decode a detector's boxes, apply non-maximum suppression (NMS), and map to the frame.
 *
 * The conventions of image.h apply. The work is linear in the size of the model's output, plus a
 * heap over the candidates and at most EDGE_NMS_CANDIDATES^2 / 2 comparisons.
 */
#ifndef EDGESDK_BOXES_H
#define EDGESDK_BOXES_H

#include <stddef.h>
#include <stdint.h>

/* cffi: begin */
#define EDGE_NMS_CANDIDATES 3000 /* NMS considers only this many of the best candidates */
#define EDGE_BOXES_MAX 16777216  /* per image */
/* Bytes of scratch memory per box of one image, counting EDGE_BOXES_SPARE more. */
#define EDGE_BOXES_SCRATCH 32
#define EDGE_BOXES_SPARE 2

/* Boxes in parallel arrays. */
typedef struct edge_boxes {
    float *corners; /* [count][4]: x1, y1, x2, y2 */
    float *scores;
    int32_t *classes;
    uint32_t count;
    /* NULL, or each box's row in the model's output, where the caller finds its key points. A
     * candidate without one has its position as its row. */
    uint32_t *rows;
} edge_boxes;

/* Which candidates become detections. */
typedef struct edge_selection {
    uint32_t keep;    /* at most this many, by descending score and then by position */
    int32_t suppress; /* whether to drop a box whose IoU with a kept one exceeds `iou` */
    int32_t agnostic; /* whether boxes of different classes suppress each other */
    float iou;
    int32_t class_offset;   /* is added to each class */
    const int32_t *ignored; /* classes to drop, after the offset, in ascending order */
    uint32_t ignored_count;
} edge_selection;

/* Maps input pixels to frame pixels: origin + input * step, clipped to the size. Each is x, y. */
typedef struct edge_mapping {
    double size[2], origin[2], step[2];
} edge_mapping;

/* Selects from `candidates`, whose scores must not be NaN, and maps the result to the frame. Boxes
 * that have no area there are dropped last. `out` needs room for the smaller of `keep` and the
 * number of candidates; its count is set. Returns 0 or -EINVAL. */
int edge_boxes_select(const edge_boxes *candidates, const edge_selection *selection,
                      const edge_mapping *mapping, edge_boxes *out, void *scratch,
                      size_t scratch_bytes);

#define EDGE_UNITS_PIXELS 0
#define EDGE_UNITS_NORMALISED 1
#define EDGE_UNITS_DETECT 2 /* normalised, unless a candidate has a number above 2 */

/* A YOLO output. A row is centre x and y, width, height, an optional objectness, class scores. */
typedef struct edge_yolo {
    uint32_t rows, classes;
    int32_t transposed;  /* whether the output is [columns][rows] */
    uint32_t columns;    /* any after the class scores are ignored, except an angle */
    int32_t objectness;  /* whether rows have one; it multiplies the class scores, if any */
    int32_t oriented;    /* whether an angle follows the scores; the enclosing box is used */
    int32_t units;       /* EDGE_UNITS_* */
    float width, height; /* of the input */
    /* NULL, or for YOLOX [rows][3]: the column, row and stride of the cell that a box is relative
     * to. Its size is then a logarithm. */
    const float *cells;
    float threshold; /* the lowest score of a candidate */
} edge_yolo;

typedef struct edge_yolo_job {
    const float *output; /* rows * columns numbers */
    edge_mapping mapping;
    edge_boxes found; /* as `out` of edge_boxes_select() */
} edge_yolo_job;

/* Decodes `count` images and applies edge_boxes_select() to each. A row has the first class with
 * its best score, which is clipped to [0, 1]. Rows with a NaN score, or whose best score or box is
 * not finite, are dropped. Returns 0 or -EINVAL. */
int edge_yolo_detect(const edge_yolo *yolo, const edge_selection *selection, edge_yolo_job *jobs,
                     uint32_t count, void *scratch, size_t scratch_bytes);
/* cffi: end */

#endif

/* image.h - convert images to model inputs: crop, resize, colour conversion, padding,
 * normalisation.
 *
 * Private to the Python package, like all kernels: there is no stable ABI. Kernels allocate
 * nothing and are thread-safe. They check sizes and rectangles, and trust that a pointer refers to
 * as much memory as its description implies. Scratch memory must be aligned to 8 bytes.
 */
#ifndef EDGESDK_IMAGE_H
#define EDGESDK_IMAGE_H

#include <stddef.h>
#include <stdint.h>

/* cffi: begin */
#define EDGE_IMAGE_SIDE_MAX 1048576
/* Bytes of scratch memory per column of the output, counting EDGE_IMAGE_SPARE_COLUMNS more. */
#define EDGE_IMAGE_SCRATCH 72
#define EDGE_IMAGE_SPARE_COLUMNS 32

/* The planes of an image, or the channels of a tensor. */
#define EDGE_PLANES_GRAY 0
#define EDGE_PLANES_RGB 1
#define EDGE_PLANES_BGR 2
#define EDGE_PLANES_YUV 3 /* images only: 4:2:0, with U and V of half the size, rounded up */

/* An 8-bit image. Sample (x, y) of a plane is at planes[i] + y * stride + x * step, so packed
 * pixels are three planes with a step of 3, and NV12 has a chroma step of 2. */
typedef struct edge_image {
    const uint8_t *planes[3];
    int32_t kind; /* EDGE_PLANES_* */
    int32_t width, height;
    ptrdiff_t stride;
    int32_t step; /* 1 to 4 */
    /* The rest is for YUV only. */
    ptrdiff_t chroma_stride;
    int32_t chroma_step;
    int32_t colour_space; /* EDGE_COLOUR_*; BT.601 unless BT.709 or BT.2020 */
    int32_t colour_range; /* EDGE_RANGE_*; limited unless full */
} edge_image;

typedef struct edge_rectangle {
    int32_t x, y, width, height;
} edge_rectangle;

/* The format of one image of a tensor. */
typedef struct edge_tensor_format {
    int32_t width, height;
    int32_t kind;       /* EDGE_PLANES_GRAY, _RGB or _BGR */
    int32_t alpha;      /* whether an opaque fourth channel follows; not for GRAY */
    int32_t planar;     /* whether the layout is CHW rather than HWC */
    int32_t pad;        /* the pixel value around the placed image */
    int32_t item_bytes; /* 1, 2, 4 or 8 */
    /* [channels][256] items: the value of each pixel value. NULL stores the pixels as bytes. */
    const void *table;
    /* Whether the items are floats and the table equals pixel * factor + shift, which is faster. */
    int32_t affine;
    float factor[4], shift[4];
} edge_tensor_format;

typedef struct edge_image_job {
    edge_image image;
    edge_rectangle from; /* within the image */
    edge_rectangle to;   /* within the output */
} edge_image_job;

/* Resizes a rectangle of each of `count` images into consecutive images of `out`, which is aligned
 * to its items. Interpolation is bilinear between pixel centres, in the fixed-point precision of
 * OpenCV's INTER_LINEAR. YUV planes are resized before they are converted, as if each chroma sample
 * were repeated for its four pixels. Returns 0, or -EINVAL without writing anything. */
int edge_image_convert(const edge_image_job *jobs, uint32_t count, const edge_tensor_format *format,
                       void *out, void *scratch, size_t scratch_bytes);

typedef struct edge_image_patch {
    edge_rectangle from, to; /* as in edge_image_job */
} edge_image_patch;

/* Resizes `count` rectangles of one image, as edge_image_convert() does, into one packed BGR image
 * of `width` x `height` that is gray `pad` elsewhere. Returns 0, or -EINVAL without writing
 * anything. */
int edge_image_draw(const edge_image *image, const edge_image_patch *patches, uint32_t count,
                    int32_t width, int32_t height, uint8_t pad, uint8_t *out, void *scratch,
                    size_t scratch_bytes);

/* Resizes a rectangle of a YUV image into the planes that JPEG compresses: I420 in the full range
 * of BT.601, `width` x `height` (both even), gray `pad` around `to`. `out` has width * height * 3 /
 * 2 bytes. Returns 0, or -EINVAL without writing anything. */
int edge_image_to_jfif(const edge_image_job *job, int32_t width, int32_t height, uint8_t pad,
                       uint8_t *out, void *scratch, size_t scratch_bytes);

/* Writes `pixels` pixels of three interleaved bytes: each of the 3 * `pixels` `values` times
 * `scale`, rounded and saturated; NaN becomes 0. `planar`: whether `values` is CHW. */
void edge_image_from_floats(const float *values, size_t pixels, int planar, float scale,
                            uint8_t *out);

/* Allows or forbids hand-written vector code in this process, for tests; results are the same.
 * Returns the instruction set now in use, in static storage: "avx2", "neon" or "portable". */
const char *edge_image_use_vectors(int allowed);
/* cffi: end */

#endif

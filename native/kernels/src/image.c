/* Converts an image row by row, so that no intermediate image leaves the cache. */
#include "jfif.h"
#include "sampler.h"
#include "tensor.h"

#include <edgesdk/ring.h>

#include <errno.h>
#include <math.h>
#include <string.h>

enum { RED, GREEN, BLUE };

#define VECTOR_COLUMNS 32 /* the most that a loop of rows.h handles at once */

static bool lies_within(const edge_rectangle *r, int32_t width, int32_t height)
{
    return r->x >= 0 && r->y >= 0 && r->width > 0 && r->height > 0 && r->width <= width - r->x &&
           r->height <= height - r->y;
}

static bool is_between(int32_t value, int32_t low, int32_t high)
{
    return value >= low && value <= high;
}

static bool job_is_valid(const edge_image_job *job, const edge_tensor_format *format)
{
    const edge_image *image = &job->image;
    return is_between(image->kind, EDGE_PLANES_GRAY, EDGE_PLANES_YUV) &&
           is_between(image->width, 1, EDGE_IMAGE_SIDE_MAX) &&
           is_between(image->height, 1, EDGE_IMAGE_SIDE_MAX) && is_between(image->step, 1, 4) &&
           (image->kind != EDGE_PLANES_YUV || is_between(image->chroma_step, 1, 4)) &&
           lies_within(&job->from, image->width, image->height) &&
           lies_within(&job->to, format->width, format->height);
}

static int16_t fixed(double factor)
{
    return (int16_t)lrint(factor * (1 << 13));
}

/* Derives the conversion from the shares of red and blue in luma that the ITU-R standards give. */
static struct matrix matrix_of(const edge_image *image)
{
    double red = 0.299, blue = 0.114;
    if (image->colour_space == EDGE_COLOUR_BT709) {
        red = 0.2126;
        blue = 0.0722;
    } else if (image->colour_space == EDGE_COLOUR_BT2020) {
        red = 0.2627;
        blue = 0.0593;
    }
    bool full = image->colour_range == EDGE_RANGE_FULL;
    double luma = full ? 1.0 : 255.0 / 219, chroma = full ? 1.0 : 255.0 / 224;
    double black = full ? 0 : 16, green = 1 - red - blue;
    double red_v = 2 * (1 - red) * chroma, blue_u = 2 * (1 - blue) * chroma;
    return (struct matrix){
        .luma = (uint16_t)fixed(luma),
        /* Half a level for rounding, and a 32nd for what the products truncate. */
        .bias = (int16_t)lrint(32 * (0.5 - black * luma) + 1),
        .red_v = fixed(red_v),
        .green_u = fixed(-blue_u * blue / green),
        .green_v = fixed(-red_v * red / green),
        .blue_u = fixed(blue_u),
    };
}

/* BT.601 luma in the precision of OpenCV's cvtColor. */
static void to_gray(uint8_t *const rgb[3], uint8_t *restrict out, size_t count)
{
    const uint8_t *red = rgb[RED], *green = rgb[GREEN], *blue = rgb[BLUE];
    for (size_t i = 0; i < count; i++) {
        out[i] = (uint8_t)((9798 * red[i] + 19235 * green[i] + 3735 * blue[i] + (1 << 14)) >> 15);
    }
}

static uint8_t *filled_row(struct arena *arena, const edge_tensor_format *format, int value)
{
    return memset(arena_take(arena, (size_t)format->width, 1), value, (size_t)format->width);
}

/* Produces the rows of one job in red, green and blue; of a gray image, only red. */
struct reader {
    struct sampler full, chroma;
    struct matrix matrix;
    uint8_t *rgb[3];
    int32_t spare_columns; /* see struct sampler */
};

static void reader_start(struct reader *reader, const edge_image_job *job, const struct rows *rows,
                         struct arena *arena)
{
    const edge_image *image = &job->image;
    bool yuv = image->kind == EDGE_PLANES_YUV;
    size_t width = (size_t)(job->to.width + reader->spare_columns);
    reader->full = (struct sampler){
        .rows = rows,
        .plane_count = yuv || image->kind == EDGE_PLANES_GRAY ? 1 : 3,
        .stride = image->stride,
        .step = image->step,
        .spare_columns = reader->spare_columns,
    };
    for (int p = 0; p < reader->full.plane_count; p++) {
        reader->full.planes[p] = image->planes[image->kind == EDGE_PLANES_BGR ? 2 - p : p];
        reader->full.out[p] = yuv ? arena_take(arena, width, 1) : reader->rgb[p];
    }
    edge_sampler_start(&reader->full, &job->from, &job->to, arena);
    if (yuv) {
        reader->matrix = matrix_of(image);
        reader->chroma = (struct sampler){
            .rows = rows,
            .plane_count = 2,
            .planes = {image->planes[1], image->planes[2]},
            .stride = image->chroma_stride,
            .step = image->chroma_step,
            .halved = true,
            .spare_columns = reader->spare_columns,
        };
        reader->chroma.out[0] = arena_take(arena, width, 1);
        reader->chroma.out[1] = arena_take(arena, width, 1);
        edge_sampler_start(&reader->chroma, &job->from, &job->to, arena);
    }
}

static void reader_row(struct reader *reader, int32_t y, size_t width)
{
    edge_sampler_row(&reader->full, y);
    if (reader->chroma.plane_count > 0) {
        edge_sampler_row(&reader->chroma, y);
        reader->full.rows->to_rgb(&reader->matrix, reader->full.out[0], reader->chroma.out[0],
                                  reader->chroma.out[1], reader->rgb[RED], reader->rgb[GREEN],
                                  reader->rgb[BLUE], width);
    }
}

static void convert(const edge_image_job *job, const struct tensor *tensor, struct arena arena)
{
    const edge_tensor_format *format = tensor->format;
    const edge_rectangle *to = &job->to;
    /* The rows span the output's width. Only the columns of `to` change; the rest is padding. */
    struct reader reader = {0};
    uint8_t *rgb[3];
    for (int c = 0; c < 3; c++) {
        rgb[c] = filled_row(&arena, format, format->pad);
        reader.rgb[c] = rgb[c] + to->x;
    }
    uint8_t *gray = filled_row(&arena, format, format->pad);
    const uint8_t *pad = filled_row(&arena, format, format->pad);
    const uint8_t *opaque = filled_row(&arena, format, 255);
    reader_start(&reader, job, tensor->rows, &arena);

    bool coloured = job->image.kind != EDGE_PLANES_GRAY;
    bool needs_gray = coloured && format->kind == EDGE_PLANES_GRAY;
    const uint8_t *padding[4] = {pad, pad, pad, opaque};
    const uint8_t *channels[4] = {needs_gray ? gray : rgb[RED], rgb[RED], rgb[RED], opaque};
    for (int c = 0; c < 3 && coloured && !needs_gray; c++) {
        channels[c] = rgb[format->kind == EDGE_PLANES_BGR ? 2 - c : c];
    }
    for (int32_t y = 0; y < format->height; y++) {
        if (y < to->y || y >= to->y + to->height) {
            edge_tensor_store(tensor, y, padding);
            continue;
        }
        reader_row(&reader, y - to->y, (size_t)to->width);
        if (needs_gray) {
            to_gray(reader.rgb, gray + to->x, (size_t)to->width);
        }
        edge_tensor_store(tensor, y, channels);
    }
}

int edge_image_convert(const edge_image_job *jobs, uint32_t count, const edge_tensor_format *format,
                       void *out, void *scratch, size_t scratch_bytes)
{
    size_t width = (size_t)format->width;
    if (!edge_tensor_format_is_valid(format) ||
        scratch_bytes < (width + EDGE_IMAGE_SPARE_COLUMNS) * EDGE_IMAGE_SCRATCH) {
        return -EINVAL;
    }
    for (uint32_t i = 0; i < count; i++) {
        if (!job_is_valid(&jobs[i], format)) {
            return -EINVAL;
        }
    }
    struct arena arena = {scratch};
    struct tensor tensor = {format, edge_rows(), out, arena_take(&arena, width, 3)};
    size_t items = width * (size_t)format->height * tensor_channels(format);
    for (uint32_t i = 0; i < count; i++) {
        convert(&jobs[i], &tensor, arena);
        tensor.data += items * (size_t)format->item_bytes;
    }
    return 0;
}

static void draw_patch(const edge_image_job *job, uint8_t *out, size_t stride, struct arena arena)
{
    /* Patches are narrow, so the columns after their last full vector would take most of the time.
     */
    const edge_rectangle *to = &job->to;
    struct reader reader = {.spare_columns = -to->width & (VECTOR_COLUMNS - 1)};
    size_t columns = (size_t)(to->width + reader.spare_columns);
    for (int c = 0; c < 3; c++) {
        reader.rgb[c] = arena_take(&arena, columns, 1);
    }
    uint8_t *packed = arena_take(&arena, columns, 3);
    const struct rows *rows = edge_rows();
    reader_start(&reader, job, rows, &arena);

    bool coloured = job->image.kind != EDGE_PLANES_GRAY;
    const uint8_t *green = reader.rgb[coloured ? GREEN : RED];
    const uint8_t *blue = reader.rgb[coloured ? BLUE : RED];
    for (int32_t y = 0; y < to->height; y++) {
        reader_row(&reader, y, columns);
        rows->interleave(blue, green, reader.rgb[RED], packed, columns);
        memcpy(out + (size_t)(to->y + y) * stride + 3 * to->x, packed, 3 * (size_t)to->width);
    }
}

int edge_image_draw(const edge_image *image, const edge_image_patch *patches, uint32_t count,
                    int32_t width, int32_t height, uint8_t pad, uint8_t *out, void *scratch,
                    size_t scratch_bytes)
{
    edge_tensor_format format = {.width = width, .height = height, .item_bytes = 1};
    if (!edge_tensor_format_is_valid(&format) ||
        scratch_bytes < ((size_t)width + EDGE_IMAGE_SPARE_COLUMNS) * EDGE_IMAGE_SCRATCH) {
        return -EINVAL;
    }
    for (uint32_t i = 0; i < count; i++) {
        if (!job_is_valid(&(edge_image_job){*image, patches[i].from, patches[i].to}, &format)) {
            return -EINVAL;
        }
    }

    size_t stride = 3 * (size_t)width;
    memset(out, pad, stride * (size_t)height);
    for (uint32_t i = 0; i < count; i++) {
        edge_image_job job = {*image, patches[i].from, patches[i].to};
        draw_patch(&job, out, stride, (struct arena){scratch});
    }
    return 0;
}

int edge_image_to_jfif(const edge_image_job *job, int32_t width, int32_t height, uint8_t pad,
                       uint8_t *out, void *scratch, size_t scratch_bytes)
{
    edge_tensor_format format = {.width = width, .height = height, .item_bytes = 1, .pad = pad};
    if (!edge_tensor_format_is_valid(&format) || width % 2 || height % 2 ||
        job->image.kind != EDGE_PLANES_YUV || !job_is_valid(job, &format) ||
        scratch_bytes < ((size_t)width + EDGE_IMAGE_SPARE_COLUMNS) * EDGE_IMAGE_SCRATCH) {
        return -EINVAL;
    }
    struct matrix matrix = matrix_of(&job->image);
    edge_jfif_convert(job, &matrix, &format, out, (struct arena){scratch});
    return 0;
}

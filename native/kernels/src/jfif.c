#include "jfif.h"

#include "rows_loops.h"
#include "sampler.h"

#include <math.h>
#include <string.h>

#define NEUTRAL 128                     /* the chroma of gray */
#define CHROMA_BIAS (32 * NEUTRAL + 17) /* with the rounding of `struct matrix` */

/* The contribution of one source chroma plane to each JFIF plane, times 2^13. */
struct share {
    int16_t y, u, v;
};

/* Converts a plane's shares of red, green and blue with the equations of JFIF 1.02. */
static struct share share_of(double red, double green, double blue)
{
    double luma = 0.299 * red + 0.587 * green + 0.114 * blue;
    return (struct share){(int16_t)lrint(luma), (int16_t)lrint((blue - luma) / 1.772),
                          (int16_t)lrint((red - luma) / 1.402)};
}

/* Also writes each chroma sample's contribution to the luma of its two columns, in 1/32 levels. */
static void convert_chroma(const struct share shares[2], int16_t luma_bias,
                           const uint8_t *restrict u, const uint8_t *restrict v,
                           uint8_t *restrict out_u, uint8_t *restrict out_v,
                           int16_t *restrict luma_offsets, size_t count)
{
    const struct share a = shares[0], b = shares[1];
    for (size_t i = 0; i < count; i++) {
        int16_t cb = (int16_t)((u[i] - NEUTRAL) * 256);
        int16_t cr = (int16_t)((v[i] - NEUTRAL) * 256);
        out_u[i] = saturate((int16_t)(CHROMA_BIAS + high_product(cb, a.u) + high_product(cr, b.u)));
        out_v[i] = saturate((int16_t)(CHROMA_BIAS + high_product(cb, a.v) + high_product(cr, b.v)));
        int16_t offset = (int16_t)(luma_bias + high_product(cb, a.y) + high_product(cr, b.y));
        luma_offsets[2 * i] = offset;
        luma_offsets[2 * i + 1] = offset;
    }
}

static void convert_luma(uint16_t factor, const uint8_t *restrict y,
                         const int16_t *restrict offsets, uint8_t *restrict out, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        uint16_t scaled = (uint16_t)(((uint32_t)(uint16_t)(y[i] << 8) * factor) >> 16);
        out[i] = saturate((int16_t)(scaled + offsets[i]));
    }
}

void edge_jfif_convert(const edge_image_job *job, const struct matrix *matrix,
                       const edge_tensor_format *format, uint8_t *out, struct arena arena)
{
    const edge_image *image = &job->image;
    const edge_rectangle *to = &job->to;
    /* The chroma samples that cover `to`. */
    const edge_rectangle half = {to->x / 2, to->y / 2, (to->x + to->width + 1) / 2 - to->x / 2,
                                 (to->y + to->height + 1) / 2 - to->y / 2};
    size_t width = (size_t)format->width, pixels = width * (size_t)format->height;
    uint8_t *out_u = out + pixels, *out_v = out_u + pixels / 4;
    if (to->width < format->width || to->height < format->height) {
        memset(out, format->pad, pixels);
        memset(out_u, NEUTRAL, pixels / 2);
    }

    struct sampler luma = {
        .rows = edge_rows(),
        .plane_count = 1,
        .planes = {image->planes[0]},
        .stride = image->stride,
        .step = image->step,
    };
    struct sampler chroma = {
        .rows = luma.rows,
        .plane_count = 2,
        .planes = {image->planes[1], image->planes[2]},
        .stride = image->chroma_stride,
        .step = image->chroma_step,
        .halved = true,
    };
    luma.out[0] = arena_take(&arena, width, 1);
    chroma.out[0] = arena_take(&arena, width / 2, 1);
    chroma.out[1] = arena_take(&arena, width / 2, 1);
    int16_t *luma_offsets = arena_take(&arena, width, sizeof(int16_t));
    edge_sampler_start(&luma, &job->from, to, &arena);
    edge_sampler_start(&chroma, &job->from, &half, &arena);
    const struct share shares[2] = {share_of(0, matrix->green_u, matrix->blue_u),
                                    share_of(matrix->red_v, matrix->green_v, 0)};

    for (int32_t y = to->y; y < to->y + to->height; y++) {
        if (y == to->y || y % 2 == 0) {
            size_t at = (size_t)(y / 2) * (width / 2) + (size_t)half.x;
            edge_sampler_row(&chroma, y / 2 - half.y);
            convert_chroma(shares, matrix->bias, chroma.out[0], chroma.out[1], out_u + at,
                           out_v + at, luma_offsets, (size_t)half.width);
        }
        edge_sampler_row(&luma, y - to->y);
        convert_luma(matrix->luma, luma.out[0], luma_offsets + to->x % 2,
                     out + (size_t)y * width + (size_t)to->x, (size_t)to->width);
    }
}

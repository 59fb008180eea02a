#include "tensor.h"

#include <string.h>

#define CHUNK 1024 /* pixels that are converted at a time, to stay in the cache */

bool edge_tensor_format_is_valid(const edge_tensor_format *f)
{
    bool sized = f->width > 0 && f->width <= EDGE_IMAGE_SIDE_MAX && f->height > 0 &&
                 f->height <= EDGE_IMAGE_SIDE_MAX;
    bool wide = f->item_bytes == 2 || f->item_bytes == 4 || f->item_bytes == 8;
    return sized && f->kind >= EDGE_PLANES_GRAY && f->kind <= EDGE_PLANES_BGR &&
           (f->item_bytes == 1 || (wide && f->table != NULL)) && (!f->affine || f->item_bytes == 4);
}

/* Inlined with a constant `bytes`, which turns each copy into one move. */
static inline void look_up(const uint8_t *restrict table, size_t bytes, const uint8_t *restrict row,
                           uint8_t *restrict out, size_t step, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        memcpy(out + i * step * bytes, table + row[i] * bytes, bytes);
    }
}

/* Stores `count` values of `channel` from item `first` on, `step` items apart. */
static void store_values(const struct tensor *tensor, size_t channel, const uint8_t *row,
                         size_t first, size_t step, size_t count)
{
    const edge_tensor_format *f = tensor->format;
    size_t bytes = (size_t)f->item_bytes;
    uint8_t *out = tensor->data + first * bytes;
    if (f->affine && step == 1) {
        tensor->rows->to_floats(row, f->factor[channel], f->shift[channel], (void *)out, count);
        return;
    }
    if (f->table == NULL && step == 1) {
        memcpy(out, row, count);
        return;
    }
    if (f->table == NULL) {
        for (size_t i = 0; i < count; i++) {
            out[i * step] = row[i];
        }
        return;
    }
    const uint8_t *table = (const uint8_t *)f->table + channel * 256 * bytes;
    switch (bytes) {
    case 1:
        look_up(table, 1, row, out, step, count);
        break;
    case 2:
        look_up(table, 2, row, out, step, count);
        break;
    case 4:
        look_up(table, 4, row, out, step, count);
        break;
    default:
        look_up(table, 8, row, out, step, count);
    }
}

static bool is_uniformly_affine(const edge_tensor_format *f)
{
    return f->affine && f->factor[0] == f->factor[1] && f->factor[0] == f->factor[2] &&
           f->shift[0] == f->shift[1] && f->shift[0] == f->shift[2];
}

void edge_tensor_store(const struct tensor *tensor, int32_t y, const uint8_t *const channels[4])
{
    const edge_tensor_format *f = tensor->format;
    size_t count = tensor_channels(f);
    size_t width = (size_t)f->width;
    size_t pixel = (size_t)y * width;
    if (f->planar) {
        for (size_t c = 0; c < count; c++) {
            store_values(tensor, c, channels[c], c * (size_t)f->height * width + pixel, 1, width);
        }
    } else if (count == 3 && f->table == NULL) {
        tensor->rows->interleave(channels[0], channels[1], channels[2], tensor->data + 3 * pixel,
                                 width);
    } else if (count == 3 && is_uniformly_affine(f)) {
        tensor->rows->interleave(channels[0], channels[1], channels[2], tensor->packed, width);
        store_values(tensor, 0, tensor->packed, 3 * pixel, 1, 3 * width);
    } else {
        for (size_t c = 0; c < count; c++) {
            store_values(tensor, c, channels[c], count * pixel + c, count, width);
        }
    }
}

void edge_image_from_floats(const float *values, size_t pixels, int planar, float scale,
                            uint8_t *out)
{
    const struct rows *rows = edge_rows();
    if (!planar) {
        rows->to_bytes(values, scale, out, 3 * pixels);
        return;
    }
    uint8_t channels[3][CHUNK];
    for (size_t first = 0; first < pixels; first += CHUNK) {
        size_t count = pixels - first < CHUNK ? pixels - first : CHUNK;
        for (size_t c = 0; c < 3; c++) {
            rows->to_bytes(values + c * pixels + first, scale, channels[c], count);
        }
        rows->interleave(channels[0], channels[1], channels[2], out + 3 * first, count);
    }
}

/* Makes small grey copies of frames, and normalises their lighting. */
#include "arena.h"
#include "grid.h"
#include "rows.h"

#include <errno.h>
#include <stdlib.h>

#define MID_GREY 128.0f
#define CACHE_LINE 64

/* Returns the source position of sample `index` of `count`, with OpenCV's rounding errors. */
static int32_t nearest(int32_t index, int32_t count, int32_t length)
{
    int32_t position = (int32_t)(index * (1.0 / ((double)count / length)));
    return position < length ? position : length - 1;
}

/* Fills `samples`, whose rows repeat their first and last sample once, for the median. */
static void subsample(const edge_image *image, edge_grid grid, int32_t *restrict offsets,
                      uint8_t *restrict samples)
{
    for (int32_t x = 0; x < grid.width; x++) {
        offsets[x] = nearest(x, grid.width, image->width) * image->step;
    }

    for (int32_t y = 0; y < grid.height; y++, samples += grid.width + 2) {
        /* The frame is in no cache, and the CPU does not foresee a jump to another row. */
        const uint8_t *next =
            image->planes[0] + nearest(y + 1, grid.height, image->height) * image->stride;
        for (int32_t offset = 0; offset <= offsets[grid.width - 1]; offset += CACHE_LINE) {
            __builtin_prefetch(next + offset);
        }

        const uint8_t *row =
            image->planes[0] + nearest(y, grid.height, image->height) * image->stride;
#pragma GCC unroll 4
        for (int32_t x = 0; x < grid.width; x++) {
            samples[x + 1] = row[offsets[x]];
        }
        samples[0] = samples[1];
        samples[grid.width + 1] = samples[grid.width];
    }
}

int edge_grey_shrink(const edge_image *image, edge_grid grid, int32_t oversampling, int despeckle,
                     const uint8_t *levels, uint8_t *out, void *scratch, size_t scratch_bytes)
{
    bool is_image = image->width > 0 && image->width <= EDGE_IMAGE_SIDE_MAX && image->height > 0 &&
                    image->step >= 1 && image->step <= 4;
    if (!is_image || !is_grid(grid) || (oversampling != 2 && oversampling != 4)) {
        return -EINVAL;
    }
    edge_grid fine = {grid.width * oversampling, grid.height * oversampling};
    if (!fits_scratch(fine, scratch_bytes)) {
        return -EINVAL;
    }

    const struct rows *rows = edge_rows();
    size_t width = (size_t)grid.width;
    size_t stride = (size_t)fine.width + 2;
    struct arena arena = {scratch};
    int32_t *offsets = arena_take(&arena, (size_t)fine.width, sizeof *offsets);
    uint8_t *filtered = arena_take(&arena, (size_t)oversampling, stride);
    uint8_t *samples = arena_take(&arena, (size_t)fine.height, stride);
    subsample(image, fine, offsets, samples);

    for (int32_t y = 0; y < fine.height; y += oversampling, out += width) {
        const uint8_t *band = samples + (size_t)y * stride;
        for (int32_t i = 0; despeckle && i < oversampling; i++) {
            const uint8_t *row = band + (size_t)i * stride;
            const uint8_t *above = y + i > 0 ? row - stride : row;
            const uint8_t *below = y + i + 1 < fine.height ? row + stride : row;
            rows->median(above, row, below, filtered + (size_t)i * stride, (size_t)fine.width);
        }

        rows->average(despeckle ? filtered : band + 1, stride, oversampling, out, width);
        for (size_t x = 0; levels != NULL && x < width; x++) {
            out[x] = levels[out[x]];
        }
    }
    return 0;
}

int edge_grey_measure(edge_grid grid, const uint8_t *grey, const uint8_t *counted, uint8_t *medians,
                      edge_lighting *lighting)
{
    if (!is_grid(grid)) {
        return -EINVAL;
    }

    const struct rows *rows = edge_rows();
    size_t width = (size_t)grid.width;
    *lighting = (edge_lighting){0};
    for (int32_t y = 0; y < grid.height; y++, grey += width) {
        if (counted == NULL) {
            medians[y] = rows->middle_level(grey, width);
        }

        int32_t count = 0, brightness = 0, contrast = 0;
        for (size_t x = 0; x < width; x++) {
            if (counted == NULL || counted[(size_t)y * width + x]) {
                count++;
                brightness += grey[x];
                contrast += abs(grey[x] - medians[y]);
            }
        }
        lighting->count += count;
        lighting->brightness += brightness;
        lighting->contrast += contrast;
    }
    return 0;
}

int edge_grey_normalise(edge_grid grid, const uint8_t *grey, const uint8_t *medians, float gain,
                        uint8_t *out)
{
    if (!is_grid(grid)) {
        return -EINVAL;
    }

    const struct rows *rows = edge_rows();
    size_t width = (size_t)grid.width;
    for (int32_t y = 0; y < grid.height; y++, grey += width, out += width) {
        rows->stretch(grey, medians[y], gain, MID_GREY, out, width);
    }
    return 0;
}

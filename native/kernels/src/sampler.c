#include "sampler.h"

#include <math.h>
#include <string.h>

#define PREFETCHED_ROWS 4 /* of the output */
#define CACHE_LINE_BYTES 64

static struct axis axis_of(int32_t start, int32_t length, int32_t resized_length, bool halved)
{
    struct axis axis = {.length = length, .scale = 1.0 / ((double)resized_length / length)};
    axis.shift = halved;
    axis.first = start >> axis.shift;
    axis.phase = start - (axis.first << axis.shift);
    axis.count = ((axis.phase + length - 1) >> axis.shift) + 1;
    return axis;
}

static int32_t clamp(int32_t value, int32_t low, int32_t high)
{
    return value < low ? low : value > high ? high : value;
}

/* Returns the sample that covers the region's pixel nearest to `pixel`. */
static int32_t sample_of(const struct axis *axis, int32_t pixel)
{
    return (axis->phase + clamp(pixel, 0, axis->length - 1)) >> axis->shift;
}

static inline struct mix mix_at(const struct axis *axis, int32_t i)
{
    float position = (float)((i + 0.5) * axis->scale - 0.5);
    int32_t before = position < 0 ? -1 : (int32_t)position;
    float share = position - (float)before;
    return (struct mix){
        {sample_of(axis, before), sample_of(axis, share > 0 ? before + 1 : before)},
        {(int16_t)lrintf((1 - share) * WEIGHT_ONE), (int16_t)lrintf(share * WEIGHT_ONE)},
    };
}

static void plan_taps(struct taps *taps, const struct axis *axis, int32_t step)
{
    taps->next = axis->count > 1 ? step : 0;
    for (int32_t i = 0; i < taps->count; i++) {
        struct mix mix = mix_at(axis, i);
        if (mix.at[0] == mix.at[1]) {
            /* The second sample is always read, so the last sample has to be the second. */
            bool last = mix.at[0] > 0 && mix.at[0] == axis->count - 1;
            mix.at[0] -= last;
            mix.weights[last] = WEIGHT_ONE;
            mix.weights[!last] = 0;
        }
        taps->offsets[i] = mix.at[0] * step;
        memcpy(taps->weights + 2 * i, mix.weights, sizeof mix.weights);
    }
}

/* Finds the columns that vector code can load without leaving the `row_bytes` of a row. */
static void plan_loads(struct taps *taps, int32_t row_bytes)
{
    taps->worded = taps->next < 4 ? taps->count : 0;
    while (taps->worded > 0 && taps->offsets[taps->worded - 1] + 4 > row_bytes) {
        taps->worded--;
    }
    int32_t i = 0;
    for (; row_bytes >= WINDOW_BYTES && i + WINDOW_COLUMNS <= taps->count; i += WINDOW_COLUMNS) {
        int32_t window = clamp(taps->offsets[i], 0, row_bytes - WINDOW_BYTES);
        if (taps->offsets[i + WINDOW_COLUMNS - 1] + taps->next >= window + WINDOW_BYTES) {
            break;
        }
        taps->windows[i / WINDOW_COLUMNS] = window;
        for (int32_t k = i; k < i + WINDOW_COLUMNS; k++) {
            uint8_t first = (uint8_t)(taps->offsets[k] - window);
            uint8_t shuffle[4] = {first, SHUFFLE_ZERO, (uint8_t)(first + taps->next), SHUFFLE_ZERO};
            memcpy(taps->shuffles + 4 * k, shuffle, sizeof shuffle);
        }
    }
    taps->windowed = i;
}

void edge_sampler_start(struct sampler *sampler, const edge_rectangle *from,
                        const edge_rectangle *to, struct arena *arena)
{
    struct axis horizontal = axis_of(from->x, from->width, to->width, sampler->halved);
    sampler->vertical = axis_of(from->y, from->height, to->height, sampler->halved);
    sampler->copies = from->width == to->width && from->height == to->height && !sampler->halved &&
                      (sampler->step == 1 || sampler->step == 3);
    sampler->held[0] = sampler->held[1] = -1;
    sampler->last = (struct mix){{-1, -1}, {0, 0}};
    sampler->row_bytes = (horizontal.count - 1) * sampler->step + 1;

    size_t width = (size_t)(to->width + (sampler->copies ? 0 : sampler->spare_columns));
    for (int p = 0; p < sampler->plane_count; p++) {
        sampler->planes[p] +=
            sampler->vertical.first * sampler->stride + horizontal.first * sampler->step;
        sampler->resampled[0][p] = arena_take(arena, width, sizeof(int16_t));
        sampler->resampled[1][p] = arena_take(arena, width, sizeof(int16_t));
    }
    struct taps *taps = &sampler->taps;
    taps->count = (int32_t)width;
    if (!sampler->copies) {
        taps->offsets = arena_take(arena, width, sizeof(int32_t));
        taps->weights = arena_take(arena, width, 2 * sizeof(int16_t));
        taps->windows = arena_take(arena, width / WINDOW_COLUMNS, sizeof(int32_t));
        taps->shuffles = arena_take(arena, width, 4);
        plan_taps(taps, &horizontal, sampler->step);
        plan_loads(taps, sampler->row_bytes);
    }
}

/* Returns source row `y` of each plane, resized horizontally. */
static int16_t *const *resampled_row(struct sampler *sampler, int32_t y)
{
    int16_t *const *out = sampler->resampled[y % 2];
    if (sampler->held[y % 2] != y) {
        sampler->held[y % 2] = y;
        for (int p = 0; p < sampler->plane_count; p++) {
            sampler->rows->resample(&sampler->taps, sampler->planes[p] + y * sampler->stride,
                                    out[p]);
        }
    }
    return out;
}

/* Requests the source rows of output row `y`. A new frame is in no cache, and the CPU does not
 * foresee the jumps between its rows. Always inlined, or GCC drops the call as having no effect. */
__attribute__((always_inline)) static inline void prefetch(const struct sampler *sampler, int32_t y)
{
    struct mix mix = mix_at(&sampler->vertical, y);
    for (int32_t row = mix.at[0]; row <= mix.at[1]; row++) {
        const uint8_t *start = sampler->planes[0] + row * sampler->stride;
        for (int32_t offset = 0; offset < sampler->row_bytes; offset += CACHE_LINE_BYTES) {
            __builtin_prefetch(start + offset);
        }
        __builtin_prefetch(start + sampler->row_bytes - 1);
    }
}

void edge_sampler_row(struct sampler *sampler, int32_t y)
{
    size_t width = (size_t)sampler->taps.count;
    if (sampler->copies) {
        for (int p = 0; p < sampler->plane_count; p++) {
            const uint8_t *row = sampler->planes[p] + y * sampler->stride;
            if (sampler->step == 1) {
                memcpy(sampler->out[p], row, width);
            } else {
                sampler->rows->take_thirds(row, sampler->out[p], width);
            }
        }
        return;
    }
    if (2 * sampler->row_bytes < sampler->stride) { /* wider regions gain nothing */
        prefetch(sampler, y + PREFETCHED_ROWS);
    }
    struct mix mix = mix_at(&sampler->vertical, y);
    if (memcmp(&mix, &sampler->last, sizeof mix) == 0) {
        return;
    }
    sampler->last = mix;
    int16_t *const *upper = resampled_row(sampler, mix.at[0]);
    int16_t *const *lower = resampled_row(sampler, mix.at[1]);
    for (int p = 0; p < sampler->plane_count; p++) {
        sampler->rows->blend(upper[p], lower[p], mix.weights[0], mix.weights[1], sampler->out[p],
                             width);
    }
}

/* rows_loops.h - the loops of rows.h in plain C.
 *
 * Each version includes this file, so that the compiler vectorises the loops for its instruction
 * set. A version defines ROWS_TARGET first if its functions need an attribute.
 */
#ifndef EDGE_ROWS_LOOPS_H
#define EDGE_ROWS_LOOPS_H

#include "rows.h"

#ifndef ROWS_TARGET
#define ROWS_TARGET
#endif

#include "rows_motion.h"

/* Resamples the columns from `first` on. */
ROWS_TARGET static inline void resample_from(int32_t first, const struct taps *taps,
                                             const uint8_t *restrict row, int16_t *restrict out)
{
    for (int32_t i = first; i < taps->count; i++) {
        const uint8_t *at = row + taps->offsets[i];
        const int16_t *weights = taps->weights + 2 * i;
        out[i] = (int16_t)((at[0] * weights[0] + at[taps->next] * weights[1]) >> 4);
    }
}

ROWS_TARGET static inline int16_t high_product(int16_t a, int16_t b)
{
    return (int16_t)((a * b) >> 16);
}

ROWS_TARGET static inline void blend(const int16_t *restrict upper, const int16_t *restrict lower,
                                     int16_t upper_weight, int16_t lower_weight,
                                     uint8_t *restrict out, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        int16_t quarters = (int16_t)(high_product(upper[i], upper_weight) +
                                     high_product(lower[i], lower_weight) + 2);
        out[i] = (uint8_t)(quarters >> 2);
    }
}

/* Converts 32nds of a level to a byte. */
ROWS_TARGET static inline uint8_t saturate(int16_t value)
{
    int16_t level = (int16_t)(value >> 5);
    level = level < 0 ? 0 : level;
    return (uint8_t)(level > 255 ? 255 : level);
}

ROWS_TARGET static inline void to_rgb(const struct matrix *matrix, const uint8_t *restrict y,
                                      const uint8_t *restrict u, const uint8_t *restrict v,
                                      uint8_t *restrict red, uint8_t *restrict green,
                                      uint8_t *restrict blue, size_t count)
{
    const struct matrix m = *matrix;
    for (size_t i = 0; i < count; i++) {
        uint16_t scaled = (uint16_t)(((uint32_t)(uint16_t)(y[i] << 8) * m.luma) >> 16);
        int16_t luma = (int16_t)(scaled + m.bias);
        int16_t cb = (int16_t)((u[i] - 128) * 256);
        int16_t cr = (int16_t)((v[i] - 128) * 256);
        red[i] = saturate((int16_t)(luma + high_product(cr, m.red_v)));
        green[i] =
            saturate((int16_t)(luma + high_product(cb, m.green_u) + high_product(cr, m.green_v)));
        blue[i] = saturate((int16_t)(luma + high_product(cb, m.blue_u)));
    }
}

ROWS_TARGET static inline void interleave(const uint8_t *restrict first,
                                          const uint8_t *restrict second,
                                          const uint8_t *restrict third, uint8_t *restrict out,
                                          size_t count)
{
    for (size_t i = 0; i < count; i++) {
        out[3 * i] = first[i];
        out[3 * i + 1] = second[i];
        out[3 * i + 2] = third[i];
    }
}

ROWS_TARGET static inline void take_thirds(const uint8_t *restrict row, uint8_t *restrict out,
                                           size_t count)
{
    for (size_t i = 0; i < count; i++) {
        out[i] = row[3 * i];
    }
}

ROWS_TARGET static inline void to_floats(const uint8_t *restrict row, float factor, float shift,
                                         float *restrict out, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        out[i] = (float)row[i] * factor + shift;
    }
}

ROWS_TARGET static inline void to_bytes(const float *restrict row, float scale,
                                        uint8_t *restrict out, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        float level = row[i] * scale + 0.5f;
        level = level > 0.0f ? level : 0.0f;
        level = level < 255.0f ? level : 255.0f;
        out[i] = (uint8_t)(int32_t)level;
    }
}

#endif

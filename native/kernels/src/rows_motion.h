/* rows_motion.h - the loops of rows.h for motion.h. rows_loops.h includes them. */
#ifndef EDGE_ROWS_MOTION_H
#define EDGE_ROWS_MOTION_H

ROWS_TARGET static inline uint8_t lesser(uint8_t a, uint8_t b)
{
    return a < b ? a : b;
}

ROWS_TARGET static inline uint8_t greater(uint8_t a, uint8_t b)
{
    return a < b ? b : a;
}

ROWS_TARGET static inline uint8_t middle(uint8_t a, uint8_t b, uint8_t c)
{
    return greater(lesser(a, b), lesser(greater(a, b), c));
}

/* With each column sorted, the median of nine is the middle of these three values. */
ROWS_TARGET static inline void median(const uint8_t *above, const uint8_t *row,
                                      const uint8_t *below, uint8_t *restrict out, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        uint8_t greatest_low = 0;
        uint8_t least_high = UINT8_MAX;
        uint8_t middles[3];
        for (size_t k = 0; k < 3; k++) {
            uint8_t a = above[i + k], b = row[i + k], c = below[i + k];
            greatest_low = greater(greatest_low, lesser(lesser(a, b), c));
            least_high = lesser(least_high, greater(greater(a, b), c));
            middles[k] = middle(a, b, c);
        }
        out[i] = middle(greatest_low, middle(middles[0], middles[1], middles[2]), least_high);
    }
}

ROWS_TARGET static inline uint16_t block_sum(const uint8_t *block, size_t stride, size_t side)
{
    uint16_t total = 0;
    for (size_t y = 0; y < side; y++) {
        for (size_t x = 0; x < side; x++) {
            total = (uint16_t)(total + block[y * stride + x]);
        }
    }
    return total;
}

/* As in OpenCV, a tie is rounded up for a side of 2, and to the even level for a side of 4. */
ROWS_TARGET static inline void average(const uint8_t *restrict band, size_t stride, int32_t side,
                                       uint8_t *restrict out, size_t count)
{
    for (size_t i = 0; side == 2 && i < count; i++) {
        out[i] = (uint8_t)((block_sum(band + 2 * i, stride, 2) + 2) >> 2);
    }
    for (size_t i = 0; side == 4 && i < count; i++) {
        uint16_t total = block_sum(band + 4 * i, stride, 4);
        out[i] = (uint8_t)((total + 7 + (total >> 4 & 1)) >> 4);
    }
}

/* Finds the median bit by bit, because counting is vectorised and a histogram is not. */
ROWS_TARGET static inline uint8_t middle_level(const uint8_t *row, size_t count)
{
    uint8_t level = 0;
    for (uint8_t bit = 128; bit > 0; bit >>= 1) {
        uint8_t candidate = level | bit;
        uint16_t darker = 0;
        for (size_t i = 0; i < count; i++) {
            darker = (uint16_t)(darker + (row[i] < candidate));
        }
        level = darker <= count / 2 ? candidate : level;
    }
    return level;
}

ROWS_TARGET static inline void stretch(const uint8_t *restrict row, uint8_t from, float gain,
                                       float to, uint8_t *restrict out, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        float level = (float)(row[i] - from) * gain + to;
        level = level > 0.0f ? level : 0.0f;
        level = level < 255.0f ? level : 255.0f;
        out[i] = (uint8_t)(int32_t)level;
    }
}

ROWS_TARGET static inline void mark_changes(const uint8_t *row, const uint8_t *reference,
                                            int16_t shift, int16_t limit, uint8_t *restrict out,
                                            size_t count)
{
    for (size_t i = 0; i < count; i++) {
        int16_t deviation = (int16_t)(2 * (row[i] - reference[i]) - shift);
        out[i] = (deviation > limit) | (deviation < (int16_t)-limit);
    }
}

ROWS_TARGET static inline void dilate_cells(const uint8_t *restrict mask, size_t stride,
                                            uint8_t *restrict out, size_t count)
{
    const uint8_t *row = mask + stride;
    const uint8_t *below = row + stride;
    for (size_t i = 0; i < count; i++) {
        uint8_t any = 0;
        for (size_t k = i; k < i + 3; k++) {
            any |= mask[k] | row[k] | below[k];
        }
        out[i] = any;
    }
}

ROWS_TARGET static inline uint32_t sum(const uint8_t *row, size_t count)
{
    uint32_t total = 0;
    for (size_t i = 0; i < count; i++) {
        total += row[i];
    }
    return total;
}

/* The last members of a `struct rows`. */
#define MOTION_LOOPS median, average, middle_level, stretch, mark_changes, dilate_cells, sum

#endif

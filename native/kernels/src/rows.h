/* rows.h - the loops over one row of pixels, in one version per instruction set.
 *
 * All versions produce the same bytes. Inputs and outputs never overlap.
 */
#ifndef EDGE_ROWS_H
#define EDGE_ROWS_H

#include <stddef.h>
#include <stdint.h>

#define WEIGHT_ONE 2048 /* the sum of two interpolation weights */
#define WINDOW_BYTES 16 /* the reach of one byte shuffle */
#define WINDOW_COLUMNS 4
#define SHUFFLE_ZERO 0x80 /* selects zero, with pshufb and with tbl */

/* For each output column, the two source samples that it mixes. */
struct taps {
    int32_t count;
    int32_t *offsets; /* of the first sample, in bytes from the start of the row */
    int32_t next;     /* bytes from the first sample to the second */
    int16_t *weights; /* two per column */
    /* The first `windowed` columns come in groups whose samples lie in WINDOW_BYTES of the row,
     * from windows[group]. `shuffles` has 4 bytes per column that widen its samples to 16 bits. */
    int32_t windowed;
    int32_t *windows;
    uint8_t *shuffles;
    /* For the first `worded` columns, the 4 bytes at the offset are in the row and hold both. */
    int32_t worded;
};

/* Factors of the YUV conversion, times 2^13. `bias` is added to luma, in 32nds of a level. */
struct matrix {
    uint16_t luma;
    int16_t bias, red_v, green_u, green_v, blue_u;
};

struct rows {
    const char *name;
    /* Resizes horizontally, to samples times 128. */
    void (*resample)(const struct taps *taps, const uint8_t *row, int16_t *out);
    /* Mixes two results of `resample`. */
    void (*blend)(const int16_t *upper, const int16_t *lower, int16_t upper_weight,
                  int16_t lower_weight, uint8_t *out, size_t count);
    void (*to_rgb)(const struct matrix *matrix, const uint8_t *y, const uint8_t *u,
                   const uint8_t *v, uint8_t *red, uint8_t *green, uint8_t *blue, size_t count);
    void (*interleave)(const uint8_t *first, const uint8_t *second, const uint8_t *third,
                       uint8_t *out, size_t count);
    /* Copies every third byte: one channel of packed pixels. */
    void (*take_thirds)(const uint8_t *row, uint8_t *out, size_t count);
    void (*to_floats)(const uint8_t *row, float factor, float shift, float *out, size_t count);
    void (*to_bytes)(const float *row, float scale, uint8_t *out, size_t count);

    /* The median of each 3 x 3 samples. The three rows are two samples longer than `out`. */
    void (*median)(const uint8_t *above, const uint8_t *row, const uint8_t *below, uint8_t *out,
                   size_t count);
    /* The mean of each square in `side` rows, which is 2 or 4. */
    void (*average)(const uint8_t *band, size_t stride, int32_t side, uint8_t *out, size_t count);
    /* Returns the upper median of fewer than 65536 samples. */
    uint8_t (*middle_level)(const uint8_t *row, size_t count);
    /* Computes (row - from) * gain + to, rounded down and saturated. */
    void (*stretch)(const uint8_t *row, uint8_t from, float gain, float to, uint8_t *out,
                    size_t count);
    /* Marks where twice the difference is further than `limit` from `shift`. */
    void (*mark_changes)(const uint8_t *row, const uint8_t *reference, int16_t shift, int16_t limit,
                         uint8_t *out, size_t count);
    /* The union of the 3 x 3 cells whose top left one is mask[i]. */
    void (*dilate)(const uint8_t *mask, size_t stride, uint8_t *out, size_t count);
    uint32_t (*sum)(const uint8_t *row, size_t count);
};

/* Returns the best version that this CPU runs and edge_image_use_vectors() allows. */
const struct rows *edge_rows(void);

extern const struct rows edge_rows_avx2; /* x86-64 only */
extern const struct rows edge_rows_neon; /* aarch64 only */

#endif

/* The row loops for aarch64, where every CPU has NEON. */
#include "rows_loops.h"

#if defined(__AARCH64EL__)
#include <arm_neon.h>

static void resample(const struct taps *taps, const uint8_t *row, int16_t *out)
{
    const struct taps t = *taps;
    int32_t i = 0;
    for (const int32_t *window = t.windows; i < t.windowed; i += WINDOW_COLUMNS, window++) {
        uint8x16_t bytes = vqtbl1q_u8(vld1q_u8(row + *window), vld1q_u8(t.shuffles + 4 * i));
        int16x8_t pairs = vreinterpretq_s16_u8(bytes);
        int16x8_t weights = vld1q_s16(t.weights + 2 * i);
        int32x4_t sums = vpaddq_s32(vmull_s16(vget_low_s16(pairs), vget_low_s16(weights)),
                                    vmull_high_s16(pairs, weights));
        vst1_s16(out + i, vshrn_n_s32(sums, 4));
    }
    resample_from(i, taps, row, out);
}

const struct rows edge_rows_neon = {
    "neon", resample, blend, to_rgb, interleave, take_thirds, to_floats, to_bytes, MOTION_LOOPS,
};
#endif

/* The row loops for x86-64 with AVX2. Only edge_rows() knows whether the CPU can run them. */
#include "rows.h"

#if defined(__x86_64__)
#define ROWS_TARGET __attribute__((target("avx2")))
#include "rows_loops.h"

#include <immintrin.h>
#include <string.h>

ROWS_TARGET static inline __m256i load(const void *from)
{
    return _mm256_loadu_si256(from);
}

ROWS_TARGET static inline __m256i load_halves(const void *low, const void *high)
{
    return _mm256_set_m128i(_mm_loadu_si128(high), _mm_loadu_si128(low));
}

static inline int32_t word_at(const uint8_t *at)
{
    int32_t word;
    memcpy(&word, at, sizeof word);
    return word;
}

/* Weighs the 16-bit sample pairs of 8 columns and stores the results. */
ROWS_TARGET static inline void store_weighed(__m256i pairs, const int16_t *weights, void *out)
{
    __m256i sums = _mm256_srai_epi32(_mm256_madd_epi16(pairs, load(weights)), 4);
    _mm_storeu_si128(
        out, _mm_packs_epi32(_mm256_castsi256_si128(sums), _mm256_extracti128_si256(sums, 1)));
}

ROWS_TARGET static void resample(const struct taps *taps, const uint8_t *row, int16_t *out)
{
    const struct taps t = *taps;
    int32_t i = 0;
    for (const int32_t *window = t.windows; i + 8 <= t.windowed; i += 8, window += 2) {
        __m256i bytes = load_halves(row + window[0], row + window[1]);
        __m256i pairs = _mm256_shuffle_epi8(bytes, load(t.shuffles + 4 * i));
        store_weighed(pairs, t.weights + 2 * i, out + i);
    }
    /* Separate loads, because a gather instruction is slower on many CPUs. */
    const __m256i words = _mm256_setr_epi32(0, 4, 8, 12, 0, 4, 8, 12);
    const __m256i widen = _mm256_add_epi16(
        _mm256_or_si256(words, _mm256_slli_epi32(words, 16)),
        _mm256_or_si256(_mm256_set1_epi16(INT16_MIN), _mm256_set1_epi32(t.next << 16)));
    for (; i + 8 <= t.worded; i += 8) {
        const int32_t *at = t.offsets + i;
        __m256i bytes = _mm256_setr_epi32(
            word_at(row + at[0]), word_at(row + at[1]), word_at(row + at[2]), word_at(row + at[3]),
            word_at(row + at[4]), word_at(row + at[5]), word_at(row + at[6]), word_at(row + at[7]));
        store_weighed(_mm256_shuffle_epi8(bytes, widen), t.weights + 2 * i, out + i);
    }
    resample_from(i, taps, row, out);
}

const struct rows edge_rows_avx2 = {
    "avx2", resample, blend, to_rgb, interleave, to_floats, to_bytes,
};
#endif

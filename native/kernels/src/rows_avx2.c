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

/* Returns the samples of 8 columns from `i` on, as 16-bit pairs. */
ROWS_TARGET static inline __m256i pairs_in_windows(const struct taps *taps, const uint8_t *row,
                                                   size_t i)
{
    const int32_t *window = taps->windows + i / WINDOW_COLUMNS;
    return _mm256_shuffle_epi8(load_halves(row + window[0], row + window[1]),
                               load(taps->shuffles + 4 * i));
}

ROWS_TARGET static inline __m256i broadcast_word(const uint8_t *at)
{
    int32_t word;
    memcpy(&word, at, sizeof word);
    return _mm256_set1_epi32(word);
}

/* Returns the 4 bytes at each of 8 offsets. A gather instruction is slower on many CPUs. */
ROWS_TARGET static inline __m256i words_at(const uint8_t *row, const int32_t *at)
{
    __m256i a = _mm256_blend_epi32(broadcast_word(row + at[0]), broadcast_word(row + at[1]), 0x02);
    __m256i b = _mm256_blend_epi32(broadcast_word(row + at[2]), broadcast_word(row + at[3]), 0x08);
    __m256i c = _mm256_blend_epi32(broadcast_word(row + at[4]), broadcast_word(row + at[5]), 0x20);
    __m256i d = _mm256_blend_epi32(broadcast_word(row + at[6]), broadcast_word(row + at[7]), 0x80);
    return _mm256_blend_epi32(_mm256_blend_epi32(a, b, 0x0c), _mm256_blend_epi32(c, d, 0xc0), 0xf0);
}

/* Weighs the sample pairs of 16 columns and stores the results. */
ROWS_TARGET static inline void store_weighed(__m256i low, __m256i high, const int16_t *weights,
                                             void *out)
{
    low = _mm256_srai_epi32(_mm256_madd_epi16(low, load(weights)), 4);
    high = _mm256_srai_epi32(_mm256_madd_epi16(high, load(weights + 16)), 4);
    __m256i packed = _mm256_packs_epi32(low, high);
    _mm256_storeu_si256(out, _mm256_permute4x64_epi64(packed, _MM_SHUFFLE(3, 1, 2, 0)));
}

ROWS_TARGET static void resample(const struct taps *taps, const uint8_t *row, int16_t *out)
{
    const struct taps t = *taps;
    size_t i = 0;
    for (; i + 16 <= (size_t)t.windowed; i += 16) {
        store_weighed(pairs_in_windows(&t, row, i), pairs_in_windows(&t, row, i + 8),
                      t.weights + 2 * i, out + i);
    }
    /* Selects byte 0 and byte `next` of each word; the sign bits zero the bytes between. */
    const __m256i words = _mm256_setr_epi32(0, 4, 8, 12, 0, 4, 8, 12);
    const __m256i widen = _mm256_add_epi16(
        _mm256_or_si256(words, _mm256_slli_epi32(words, 16)),
        _mm256_or_si256(_mm256_set1_epi16(INT16_MIN), _mm256_set1_epi32(t.next << 16)));
    for (; i + 16 <= (size_t)t.worded; i += 16) {
        store_weighed(_mm256_shuffle_epi8(words_at(row, t.offsets + i), widen),
                      _mm256_shuffle_epi8(words_at(row, t.offsets + i + 8), widen),
                      t.weights + 2 * i, out + i);
    }
    resample_from((int32_t)i, taps, row, out);
}

ROWS_TARGET static inline __m256i times(__m256i values, int16_t factor)
{
    return _mm256_mulhi_epi16(values, _mm256_set1_epi16(factor));
}

/* Adds luma to the chroma terms of 32 pixels, and stores them as saturated bytes. */
ROWS_TARGET static inline void store_sums(const __m256i luma[2], __m256i low, __m256i high,
                                          void *out)
{
    low = _mm256_srai_epi16(_mm256_add_epi16(luma[0], low), 5);
    high = _mm256_srai_epi16(_mm256_add_epi16(luma[1], high), 5);
    _mm256_storeu_si256(out, _mm256_packus_epi16(low, high));
}

/* Multiplies 32 bytes by 256, in the order that packing undoes. */
ROWS_TARGET static inline void widen_bytes(__m256i bytes, __m256i out[2])
{
    out[0] = _mm256_unpacklo_epi8(_mm256_setzero_si256(), bytes);
    out[1] = _mm256_unpackhi_epi8(_mm256_setzero_si256(), bytes);
}

/* Compilers do not find the saturating pack for the plain loop. */
ROWS_TARGET static void to_rgb_saturating(const struct matrix *matrix, const uint8_t *y,
                                          const uint8_t *u, const uint8_t *v, uint8_t *red,
                                          uint8_t *green, uint8_t *blue, size_t count)
{
    const struct matrix m = *matrix;
    const __m256i centre = _mm256_set1_epi8(INT8_MIN);
    size_t i = 0;
    for (; i + 32 <= count; i += 32) {
        __m256i luma[2], cb[2], cr[2], both[2];
        widen_bytes(load(y + i), luma);
        widen_bytes(_mm256_xor_si256(load(u + i), centre), cb);
        widen_bytes(_mm256_xor_si256(load(v + i), centre), cr);
        for (int k = 0; k < 2; k++) {
            luma[k] = _mm256_mulhi_epu16(luma[k], _mm256_set1_epi16((int16_t)m.luma));
            luma[k] = _mm256_add_epi16(luma[k], _mm256_set1_epi16(m.bias));
            both[k] = _mm256_add_epi16(times(cb[k], m.green_u), times(cr[k], m.green_v));
        }
        store_sums(luma, times(cr[0], m.red_v), times(cr[1], m.red_v), red + i);
        store_sums(luma, both[0], both[1], green + i);
        store_sums(luma, times(cb[0], m.blue_u), times(cb[1], m.blue_u), blue + i);
    }
    to_rgb(matrix, y + i, u + i, v + i, red + i, green + i, blue + i, count - i);
}

/* 16 packed pixels fill three blocks of 16 bytes. These make the shuffles between a block and the
 * 16 values of a channel. */
#define SIXTEEN(F, a, b)                                                                           \
    {F(a, b, 0),  F(a, b, 1),  F(a, b, 2),  F(a, b, 3), F(a, b, 4),  F(a, b, 5),                   \
     F(a, b, 6),  F(a, b, 7),  F(a, b, 8),  F(a, b, 9), F(a, b, 10), F(a, b, 11),                  \
     F(a, b, 12), F(a, b, 13), F(a, b, 14), F(a, b, 15)}
#define THREE(F, a) {SIXTEEN(F, a, 0), SIXTEEN(F, a, 1), SIXTEEN(F, a, 2)}
#define TO_BLOCK(block, channel, i)                                                                \
    ((16 * block + i) % 3 == channel ? (16 * block + i) / 3 : SHUFFLE_ZERO)
#define FROM_BLOCK(channel, block, i)                                                              \
    ((3 * i + channel) / 16 == block ? (3 * i + channel) % 16 : SHUFFLE_ZERO)

static const uint8_t to_block[3][3][16] = {THREE(TO_BLOCK, 0), THREE(TO_BLOCK, 1),
                                           THREE(TO_BLOCK, 2)};
static const uint8_t from_blocks[3][16] = THREE(FROM_BLOCK, 0);

/* Shuffles each half of three vectors, and merges them. */
ROWS_TARGET static inline __m256i merge(__m256i a, __m256i b, __m256i c,
                                        const uint8_t shuffles[3][16])
{
    a = _mm256_shuffle_epi8(a, load_halves(shuffles[0], shuffles[0]));
    b = _mm256_shuffle_epi8(b, load_halves(shuffles[1], shuffles[1]));
    c = _mm256_shuffle_epi8(c, load_halves(shuffles[2], shuffles[2]));
    return _mm256_or_si256(_mm256_or_si256(a, b), c);
}

ROWS_TARGET static void interleave_blocks(const uint8_t *first, const uint8_t *second,
                                          const uint8_t *third, uint8_t *out, size_t count)
{
    size_t i = 0;
    for (; i + 32 <= count; i += 32) {
        __m256i a = load(first + i), b = load(second + i), c = load(third + i);
        for (size_t block = 0; block < 3; block++) {
            __m256i packed = merge(a, b, c, to_block[block]);
            uint8_t *at = out + 3 * i + 16 * block;
            _mm_storeu_si128((void *)at, _mm256_castsi256_si128(packed));
            _mm_storeu_si128((void *)(at + 48), _mm256_extracti128_si256(packed, 1));
        }
    }
    interleave(first + i, second + i, third + i, out + 3 * i, count - i);
}

ROWS_TARGET static void take_thirds_of_blocks(const uint8_t *row, uint8_t *out, size_t count)
{
    size_t i = 0;
    /* Not up to the last pixel: the two bytes after its sample may not exist. */
    for (; i + 32 < count; i += 32) {
        const uint8_t *at = row + 3 * i;
        _mm256_storeu_si256((void *)(out + i),
                            merge(load_halves(at, at + 48), load_halves(at + 16, at + 64),
                                  load_halves(at + 32, at + 80), from_blocks));
    }
    take_thirds(row + 3 * i, out + i, count - i);
}

const struct rows edge_rows_avx2 = {
    "avx2",    resample, blend,        to_rgb_saturating, interleave_blocks, take_thirds_of_blocks,
    to_floats, to_bytes, MOTION_LOOPS,
};
#endif

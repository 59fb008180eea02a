/* The portable row loops, and the choice of a version at run time. */
#include "rows_loops.h"

#include <edgesdk/image.h>

#include <stdatomic.h>
#include <stdbool.h>

static atomic_bool vectors_forbidden;

static void resample(const struct taps *taps, const uint8_t *row, int16_t *out)
{
    resample_from(0, taps, row, out);
}

static const struct rows portable = {
    "portable", resample, blend, to_rgb, interleave, take_thirds, to_floats, to_bytes, MOTION_LOOPS,
};

const struct rows *edge_rows(void)
{
    if (atomic_load_explicit(&vectors_forbidden, memory_order_relaxed)) {
        return &portable;
    }
#if defined(__x86_64__)
    return __builtin_cpu_supports("avx2") ? &edge_rows_avx2 : &portable;
#elif defined(__AARCH64EL__)
    return &edge_rows_neon;
#else
    return &portable;
#endif
}

const char *edge_image_use_vectors(int allowed)
{
    atomic_store_explicit(&vectors_forbidden, !allowed, memory_order_relaxed);
    return edge_rows()->name;
}

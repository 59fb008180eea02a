/* sampler.h - resizes up to three planes of equal geometry, one output row at a time.
 *
 * Only the source rows that an output row mixes are read, and each is resampled once.
 */
#ifndef EDGE_SAMPLER_H
#define EDGE_SAMPLER_H

#include "arena.h"
#include "rows.h"

#include <edgesdk/image.h>

#include <stdbool.h>

/* Maps output positions to source samples along one axis. */
struct axis {
    int32_t length;       /* of the region, in pixels */
    double scale;         /* pixels per output position */
    int32_t first, count; /* the samples that cover the region */
    int32_t shift;        /* 1 if a sample covers two pixels */
    int32_t phase;        /* 1 if the region starts at the second of them */
};

/* Two neighbouring samples, counted from the axis's first, and their weights. */
struct mix {
    int32_t at[2];
    int16_t weights[2];
};

struct sampler {
    /* Set by the caller. */
    const struct rows *rows;
    int plane_count;
    const uint8_t *planes[3];
    ptrdiff_t stride;
    int32_t step;
    bool halved;     /* whether the planes have half the image's resolution */
    uint8_t *out[3]; /* a row for each plane, which the caller must not change */
    /* Further columns of `out`, which fill its last vector. Their values are arbitrary. */
    int32_t spare_columns;

    struct axis vertical;
    struct taps taps;
    int32_t row_bytes;        /* of the region in a source row */
    bool copies;              /* whether an output row has the samples of a source row */
    int16_t *resampled[2][3]; /* the last even and the last odd source row, by plane */
    int32_t held[2];          /* their numbers */
    struct mix last;          /* what `out` holds */
};

/* Prepares to resize `from`, in pixels of the image, to the size of `to`. Takes 13 bytes per output
 * column from `arena`, and 4 more for each plane. */
void edge_sampler_start(struct sampler *sampler, const edge_rectangle *from,
                        const edge_rectangle *to, struct arena *arena);

/* Fills `out` with row `y` of the resized planes. */
void edge_sampler_row(struct sampler *sampler, int32_t y);

#endif

/* annex_b.h - reads the start of an H.264 or H.265 access unit, and keeps its parameter sets. */
#ifndef EDGE_ANNEX_B_H
#define EDGE_ANNEX_B_H

#include <stddef.h>
#include <stdint.h>

#define ANNEX_B_SETS 16
#define ANNEX_B_SET_BYTES 1024

/* A NAL unit without its start code. */
struct parameter_set {
    uint32_t key; /* its type and, for a picture parameter set, its id */
    uint32_t bytes;
    int is_in_unit; /* whether the last access unit that was read has it */
    unsigned char data[ANNEX_B_SET_BYTES];
};

/* The newest sets of a stream, in the order of their keys, in which a decoder needs them. */
struct parameter_sets {
    uint32_t count;
    int was_last_read; /* whether the last NAL unit, in any access unit, was a set */
    struct parameter_set set[ANNEX_B_SETS];
};

struct access_unit {
    int has_slice;
    int is_keyframe;
    int has_sets;
    int lacks_sets; /* it does not repeat all of the stream's parameter sets */
};

/* Describes `data` of an EDGE_CODEC_*, and stores its parameter sets in *sets. Reads only up to the
 * first slice. Returns 0, or -EBADMSG if `data` is not empty and begins without a start code. */
int annex_b_read(uint32_t codec, const unsigned char *data, size_t bytes,
                 struct parameter_sets *sets, struct access_unit *unit);

#endif

/* tensor.h - stores rows of 8-bit channels in a tensor's layout and type. */
#ifndef EDGE_TENSOR_H
#define EDGE_TENSOR_H

#include "rows.h"

#include <edgesdk/image.h>

#include <stdbool.h>

struct tensor {
    const edge_tensor_format *format;
    const struct rows *rows;
    uint8_t *data;   /* of one image */
    uint8_t *packed; /* scratch memory for three bytes per column */
};

static inline size_t tensor_channels(const edge_tensor_format *format)
{
    return format->kind == EDGE_PLANES_GRAY ? 1 : format->alpha ? 4 : 3;
}

bool edge_tensor_format_is_valid(const edge_tensor_format *format);

/* Stores row `y`, given as one row of the tensor's width for each of its channels. */
void edge_tensor_store(const struct tensor *tensor, int32_t y, const uint8_t *const channels[4]);

#endif

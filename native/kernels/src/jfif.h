/* jfif.h - resizes YUV planes for a JPEG encoder, without a detour through RGB. */
#ifndef EDGE_JFIF_H
#define EDGE_JFIF_H

#include "arena.h"
#include "rows.h"

#include <edgesdk/image.h>

/* Does the work of edge_image_to_jfif(), which has checked the arguments. `matrix` converts the
 * job's image to RGB. Of `format`, only the size and `pad` apply. */
void edge_jfif_convert(const edge_image_job *job, const struct matrix *matrix,
                       const edge_tensor_format *format, uint8_t *out, struct arena arena);

#endif

/* select.h - edge_boxes_select() for callers that have checked their arguments. */
#ifndef EDGE_SELECT_H
#define EDGE_SELECT_H

#include <edgesdk/boxes.h>

#include <stdbool.h>

static inline bool scratch_holds_boxes(size_t scratch_bytes, uint32_t count)
{
    return count <= EDGE_BOXES_MAX &&
           scratch_bytes >= ((size_t)count + EDGE_BOXES_SPARE) * EDGE_BOXES_SCRATCH;
}

/* `heap` is scratch memory with an entry per candidate. */
void edge_select(const edge_boxes *candidates, const edge_selection *selection,
                 const edge_mapping *mapping, edge_boxes *out, uint32_t *heap);

#endif

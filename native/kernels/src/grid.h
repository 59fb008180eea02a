/* grid.h - checks the sizes that the functions of motion.h are given. */
#ifndef EDGE_GRID_H
#define EDGE_GRID_H

#include <edgesdk/motion.h>

#include <stdbool.h>

static inline bool is_grid(edge_grid grid)
{
    return grid.width > 0 && grid.width <= EDGE_GRID_SIDE_MAX && grid.height > 0 &&
           grid.height <= EDGE_GRID_SIDE_MAX;
}

static inline size_t cell_count(edge_grid grid)
{
    return (size_t)grid.width * (size_t)grid.height;
}

static inline bool fits_scratch(edge_grid grid, size_t scratch_bytes)
{
    if (!is_grid(grid)) {
        return false;
    }
    edge_grid padded = {grid.width + EDGE_GRID_SPARE, grid.height + EDGE_GRID_SPARE};
    return scratch_bytes / EDGE_GRID_SCRATCH >= cell_count(padded);
}

#endif

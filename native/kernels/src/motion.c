/* Compares small grey copies, and groups the cells that differ. */
#include "arena.h"
#include "grid.h"
#include "rows.h"

#include <errno.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#define MAX_LEVEL 255
#define DIFFERENCES (2 * MAX_LEVEL + 1)

/* Masks with a border of one cell, so that every cell has eight neighbours. */
struct masks {
    edge_grid grid;
    size_t stride, size;
    edge_blob *blobs;
    uint8_t *first, *second, *third;
    uint32_t *stack;
};

static struct masks masks_in(void *scratch, edge_grid grid)
{
    struct masks m = {.grid = grid, .stride = (size_t)grid.width + 2};
    m.size = m.stride * ((size_t)grid.height + 2);

    /* A block of 2 x 2 cells belongs to one blob at most. */
    edge_grid blocks = {(grid.width + 1) / 2, (grid.height + 1) / 2};
    struct arena arena = {scratch};
    m.blobs = arena_take(&arena, cell_count(blocks), sizeof *m.blobs);
    m.first = arena_take(&arena, m.size, 1);
    m.second = arena_take(&arena, m.size, 1);
    m.third = arena_take(&arena, m.size, 1);
    m.stack = arena_take(&arena, cell_count(grid), sizeof *m.stack);
    return m;
}

static size_t index_of(const struct masks *m, int32_t x, int32_t y)
{
    return (size_t)(y + 1) * m->stride + (size_t)(x + 1);
}

static void fill_border(const struct masks *m, uint8_t *mask, uint8_t value)
{
    memset(mask, value, m->stride);
    for (size_t i = m->stride; i < m->size; i += m->stride) {
        mask[i - 1] = value;
        mask[i] = value;
    }
    memset(mask + m->size - m->stride, value, m->stride);
}

/* Writes `cells & (other ^ flip)` to `mask`, or `cells` if `other` is NULL. */
static void load(const struct masks *m, const uint8_t *restrict cells,
                 const uint8_t *restrict other, uint8_t flip, uint8_t *restrict mask)
{
    size_t width = (size_t)m->grid.width;
    for (int32_t y = 0; y < m->grid.height; y++) {
        uint8_t *row = mask + index_of(m, 0, y);
        size_t start = (size_t)y * width;
        for (size_t x = 0; x < width; x++) {
            row[x] = (uint8_t)(cells[start + x] & (other == NULL ? 1 : other[start + x] ^ flip));
        }
    }
    fill_border(m, mask, 0);
}

static void dilate(const struct masks *m, const uint8_t *mask, uint8_t *out)
{
    size_t first = index_of(m, 0, 0);
    edge_rows()->dilate(mask, m->stride, out + first, m->size - 2 * first);
    fill_border(m, out, 0);
}

/* Opens `mask` as OpenCV does with an even kernel: both steps read up and to the left. */
static void open_by_two(const struct masks *m, uint8_t *restrict mask, uint8_t *restrict eroded,
                        uint8_t *restrict out)
{
    size_t stride = m->stride;
    size_t end = m->size;

    fill_border(m, mask, 1);
    for (size_t i = stride + 1; i < end; i++) {
        eroded[i] = mask[i] & mask[i - 1] & mask[i - stride] & mask[i - stride - 1];
    }
    fill_border(m, mask, 0);
    fill_border(m, eroded, 0);

    for (size_t i = stride + 1; i < end; i++) {
        out[i] = eroded[i] | eroded[i - 1] | eroded[i - stride] | eroded[i - stride - 1];
    }
    fill_border(m, out, 0);
}

/* Clears the blob of `mask` that has the cell `seed`, and returns it. Its area is the number of its
 * cells in `counted`, or of all if that is NULL. */
static edge_blob take_blob(const struct masks *m, uint8_t *mask, const uint8_t *counted,
                           size_t seed)
{
    edge_blob blob = {.x1 = INT32_MAX, .y1 = INT32_MAX};
    uint32_t stride = (uint32_t)m->stride;
    uint32_t *stack = m->stack;
    size_t depth = 0;
    size_t cells = 0;

    mask[seed] = 0;
    stack[depth++] = (uint32_t)seed;
    while (depth > 0) {
        uint32_t at = stack[--depth];
        int32_t x = (int32_t)(at % stride) - 1;
        int32_t y = (int32_t)(at / stride) - 1;
        blob.x1 = x < blob.x1 ? x : blob.x1;
        blob.y1 = y < blob.y1 ? y : blob.y1;
        blob.x2 = x < blob.x2 ? blob.x2 : x + 1;
        blob.y2 = y < blob.y2 ? blob.y2 : y + 1;
        blob.area += counted == NULL || counted[at];
        blob.x += x;
        blob.y += y;
        cells++;

        for (uint32_t row = at - stride; row <= at + stride; row += stride) {
            for (uint32_t neighbour = row - 1; neighbour <= row + 1; neighbour++) {
                if (mask[neighbour]) {
                    mask[neighbour] = 0;
                    stack[depth++] = neighbour;
                }
            }
        }
    }

    blob.x /= (double)cells;
    blob.y /= (double)cells;
    return blob;
}

/* Clears `mask`, and keeps its blobs with an area above `min_area`. Returns the number of all
 * blobs, and adds those that are kept to `*kept`. */
static int32_t take_blobs(const struct masks *m, uint8_t *mask, const uint8_t *counted,
                          double min_area, int32_t *kept)
{
    int32_t count = 0;
    for (int32_t y = 0; y < m->grid.height; y += 2) {
        /* The lower row may be the border. */
        uint8_t *upper = mask + index_of(m, 0, y);
        uint8_t *lower = upper + m->stride;
        size_t width = (size_t)m->grid.width;

        for (size_t x = 0; x < width; x++) {
            const uint8_t *in_upper = memchr(upper + x, 1, width - x);
            size_t upper_x = in_upper == NULL ? width : (size_t)(in_upper - upper);
            const uint8_t *in_lower = memchr(lower + x, 1, upper_x - x);
            const uint8_t *seed = in_lower == NULL ? in_upper : in_lower;
            if (seed == NULL) {
                break;
            }

            x = in_lower == NULL ? upper_x : (size_t)(in_lower - lower);
            edge_blob blob = take_blob(m, mask, counted, (size_t)(seed - mask));
            count++;
            if (blob.area > min_area) {
                m->blobs[(*kept)++] = blob;
            }
        }
    }
    return count;
}

int edge_motion_blobs(edge_grid grid, const uint8_t *cells, const uint8_t *ignored,
                      int32_t min_cells, void *scratch, size_t scratch_bytes)
{
    if (!fits_scratch(grid, scratch_bytes)) {
        return -EINVAL;
    }

    struct masks m = masks_in(scratch, grid);
    load(&m, cells, ignored, 1, m.first);
    dilate(&m, m.first, m.second);

    int32_t kept = 0;
    take_blobs(&m, m.second, m.first, min_cells - 1.0, &kept);
    return kept;
}

int edge_motion_objects(edge_grid grid, const uint8_t *changed, const uint8_t *foreground,
                        double min_area, uint8_t *solid, int32_t *specks, void *scratch,
                        size_t scratch_bytes)
{
    if (!fits_scratch(grid, scratch_bytes)) {
        return -EINVAL;
    }

    struct masks m = masks_in(scratch, grid);
    load(&m, changed, foreground, 0, m.first);
    if (edge_rows()->sum(m.first, m.size) <= min_area) {
        return 0;
    }

    open_by_two(&m, m.first, m.second, m.third);
    for (int32_t y = 0; y < grid.height; y++, solid += grid.width) {
        memcpy(solid, m.third + index_of(&m, 0, y), (size_t)grid.width);
    }

    int32_t kept = 0;
    int32_t solid_count = take_blobs(&m, m.third, NULL, min_area, &kept);
    if (kept > 0) {
        *specks = take_blobs(&m, m.first, NULL, INFINITY, &kept) - solid_count;
    }
    return kept;
}

int edge_grey_compare(edge_grid grid, const uint8_t *grey, const uint8_t *reference,
                      const uint8_t *watched, uint8_t sensitivity, uint8_t *changed)
{
    if (!is_grid(grid)) {
        return -EINVAL;
    }

    const struct rows *rows = edge_rows();
    size_t count = cell_count(grid);
    rows->mark_changes(grey, reference, 0, (int16_t)(2 * sensitivity), changed, count);
    for (size_t i = 0; watched != NULL && i < count; i++) {
        changed[i] &= watched[i];
    }
    return (int)rows->sum(changed, count);
}

/* Returns twice the median of the `count` values in `histogram`, which is an integer. */
static int32_t double_median(const uint32_t *histogram, uint32_t count)
{
    int32_t value = 0;
    uint32_t seen = histogram[0];
    while (seen <= (count - 1) / 2) {
        seen += histogram[++value];
    }

    int32_t lower = value;
    while (seen <= count / 2) {
        seen += histogram[++value];
    }
    return lower + value;
}

int edge_motion_changes(edge_grid grid, const uint8_t *grey, const uint8_t *reference,
                        const uint8_t *ignored, const edge_change_rule *rule, uint8_t *changed,
                        void *scratch, size_t scratch_bytes)
{
    int32_t step = rule->sample_step;
    if (!fits_scratch(grid, scratch_bytes) || step < 1 || step > EDGE_GRID_SIDE_MAX) {
        return -EINVAL;
    }

    uint32_t differences[DIFFERENCES] = {0};
    uint32_t count = 0;
    for (int32_t y = 0; y < grid.height; y += step) {
        for (int32_t i = y * grid.width; i < (y + 1) * grid.width; i += step) {
            if (ignored == NULL || !ignored[i]) {
                differences[MAX_LEVEL + grey[i] - reference[i]]++;
                count++;
            }
        }
    }
    if (count == 0) {
        memset(changed, 0, cell_count(grid));
        return 0;
    }

    /* Automatic exposure shifts all pixels alike. Shift, deviations and limit are in half levels.
     */
    int32_t shift = double_median(differences, count) - 2 * MAX_LEVEL;
    uint32_t deviations[2 * DIFFERENCES] = {0};
    for (int32_t i = 0; i < DIFFERENCES; i++) {
        deviations[abs(2 * (i - MAX_LEVEL) - shift)] += differences[i];
    }
    double noise = double_median(deviations, count) / 4.0;
    double threshold = fmax(rule->min_difference, rule->noise_factor * noise);
    threshold = fmin(threshold, rule->max_difference);
    int16_t limit = (int16_t)(2 * fmin(fmax(threshold, 0), DIFFERENCES));

    const struct rows *rows = edge_rows();
    rows->mark_changes(grey, reference, (int16_t)shift, limit, changed, cell_count(grid));

    struct masks m = masks_in(scratch, grid);
    load(&m, changed, ignored, 1, m.first);
    dilate(&m, m.first, m.second);
    return (int)rows->sum(m.second, m.size);
}

/* Rounds `cell` down to a position from 0 to `limit`. NaN becomes 0. */
static int32_t clamped(double cell, int32_t limit)
{
    return cell > 0 ? (cell < limit ? (int32_t)cell : limit) : 0;
}

int edge_motion_affects(edge_grid grid, const uint8_t *cells, const double *area,
                        const double *boxes, size_t count, double share, uint8_t *affected)
{
    if (!is_grid(grid)) {
        return -EINVAL;
    }

    const struct rows *rows = edge_rows();
    double cell_width = (area[2] - area[0]) / grid.width;
    double cell_height = (area[3] - area[1]) / grid.height;
    for (size_t i = 0; i < count; i++, boxes += 4) {
        int32_t x1 = clamped((boxes[0] - area[0]) / cell_width, grid.width);
        int32_t y1 = clamped((boxes[1] - area[1]) / cell_height, grid.height);
        int32_t x2 = clamped(ceil((boxes[2] - area[0]) / cell_width), grid.width);
        int32_t y2 = clamped(ceil((boxes[3] - area[1]) / cell_height), grid.height);

        uint32_t moving = 0;
        for (int32_t y = y1; x1 < x2 && y < y2; y++) {
            moving += rows->sum(cells + y * grid.width + x1, (size_t)(x2 - x1));
        }
        affected[i] = moving > 0 && moving > share * (x2 - x1) * (y2 - y1);
    }
    return 0;
}

/* Finds the candidates in the output of a YOLO. */
#include "arena.h"
#include "select.h"

#include <errno.h>
#include <math.h>
#include <string.h>

#define LARGEST_LOGARITHM 50.0f /* of a size; keeps it finite */

/* One image's output. */
struct output {
    const edge_yolo *yolo;
    const float *data;
    size_t row_step, column_step;
};

static float number(const struct output *output, uint32_t row, uint32_t column)
{
    return output->data[row * output->row_step + column * output->column_step];
}

/* Flags the rows that can reach the threshold. This reads most of the output, so it runs along
 * memory in loops that the compiler vectorises. */
static void flag_likely(const struct output *output, uint32_t *restrict flags)
{
    const edge_yolo yolo = *output->yolo;
    if (yolo.objectness) {
        for (uint32_t row = 0; row < yolo.rows; row++) {
            flags[row] = number(output, row, 4) >= yolo.threshold;
        }
    } else if (yolo.transposed) {
        memset(flags, 0, yolo.rows * sizeof *flags);
        for (uint32_t c = 0; c < yolo.classes; c++) {
            const float *scores = output->data + (4 + c) * output->column_step;
            for (size_t row = 0; row < yolo.rows; row++) {
                flags[row] |= scores[row] >= yolo.threshold ? UINT32_MAX : 0;
            }
        }
    } else {
        for (uint32_t row = 0; row < yolo.rows; row++) {
            const float *scores = output->data + row * output->row_step + 4;
            uint32_t any = 0;
            for (size_t c = 0; c < yolo.classes; c++) {
                any |= scores[c] >= yolo.threshold ? UINT32_MAX : 0;
            }
            flags[row] = any;
        }
    }
}

/* Returns the best score of a row and sets its class; NaN if any score is NaN. */
static float best_score(const struct output *output, uint32_t row, int32_t *label)
{
    const edge_yolo *yolo = output->yolo;
    float objectness = yolo->objectness ? number(output, row, 4) : 1.0f;
    uint32_t first = yolo->objectness ? 5 : 4;
    float best = objectness;
    *label = 0;
    for (uint32_t c = 0; c < yolo->classes; c++) {
        float score = number(output, row, first + c) * objectness;
        if (isnan(score)) {
            return score;
        }
        if (c == 0 || score > best) {
            best = score;
            *label = (int32_t)c;
        }
    }
    return best;
}

/* Reads the centre and the size. */
static void read_box(const struct output *output, uint32_t row, float *box)
{
    for (uint32_t k = 0; k < 4; k++) {
        box[k] = number(output, row, k);
    }
    if (output->yolo->cells != NULL) {
        const float *cell = output->yolo->cells + 3 * (size_t)row;
        for (uint32_t k = 0; k < 2; k++) {
            box[k] = (box[k] + cell[k]) * cell[2];
            box[k + 2] =
                expf(box[k + 2] > LARGEST_LOGARITHM ? LARGEST_LOGARITHM : box[k + 2]) * cell[2];
        }
    }
}

static bool is_normalised(const edge_yolo *yolo, const edge_boxes *found)
{
    if (yolo->units != EDGE_UNITS_DETECT) {
        return yolo->units == EDGE_UNITS_NORMALISED;
    }
    for (size_t i = 0; i < 4 * (size_t)found->count; i++) {
        if (found->corners[i] > 2.0f) {
            return false;
        }
    }
    return true;
}

/* Converts the centre and size of `row` to corners in input pixels; false if one is not finite. */
static bool to_corners(const struct output *output, uint32_t row, bool normalised, const float *box,
                       float *corners)
{
    const edge_yolo *yolo = output->yolo;
    float unit_x = normalised ? yolo->width : 1.0f, unit_y = normalised ? yolo->height : 1.0f;
    float x = box[0] * unit_x, y = box[1] * unit_y;
    float half_x = box[2] * unit_x * 0.5f, half_y = box[3] * unit_y * 0.5f;
    if (yolo->oriented) {
        float angle = number(output, row, (yolo->objectness ? 5 : 4) + yolo->classes);
        float cosine = fabsf(cosf(angle)), sine = fabsf(sinf(angle));
        float enclosing_x = half_x * cosine + half_y * sine;
        half_y = half_y * cosine + half_x * sine;
        half_x = enclosing_x;
    }
    corners[0] = x - half_x;
    corners[1] = y - half_y;
    corners[2] = x + half_x;
    corners[3] = y + half_y;
    return isfinite(corners[0]) && isfinite(corners[1]) && isfinite(corners[2]) &&
           isfinite(corners[3]);
}

/* `found` needs room for every row. */
static void find_candidates(const struct output *output, edge_boxes *found)
{
    const edge_yolo *yolo = output->yolo;
    uint32_t *rows = found->rows;
    flag_likely(output, rows);
    found->count = 0;
    for (uint32_t row = 0; row < yolo->rows; row++) {
        uint32_t i = found->count;
        if (rows[row] == 0) {
            continue;
        }
        found->scores[i] = best_score(output, row, &found->classes[i]);
        if (found->scores[i] >= yolo->threshold) {
            read_box(output, row, found->corners + 4 * i);
            rows[found->count++] = row; /* overwrites only flags that were read */
        }
    }
    /* The units depend on all candidates, so the corners need a second pass. */
    bool normalised = is_normalised(yolo, found);
    uint32_t kept = 0;
    for (uint32_t i = 0; i < found->count; i++) {
        float score = found->scores[i];
        if (to_corners(output, rows[i], normalised, found->corners + 4 * i,
                       found->corners + 4 * kept) &&
            isfinite(score)) {
            found->scores[kept] = score < 0 ? 0 : score > 1 ? 1 : score;
            rows[kept] = rows[i];
            found->classes[kept++] = found->classes[i];
        }
    }
    found->count = kept;
}

int edge_yolo_detect(const edge_yolo *yolo, const edge_selection *selection, edge_yolo_job *jobs,
                     uint32_t count, void *scratch, size_t scratch_bytes)
{
    uint64_t scores = (uint64_t)yolo->classes + (yolo->objectness != 0);
    if (!scratch_holds_boxes(scratch_bytes, yolo->rows) || scores == 0 ||
        4 + scores + (yolo->oriented != 0) > yolo->columns) {
        return -EINVAL;
    }
    struct arena arena = {scratch};
    edge_boxes candidates = {0};
    candidates.corners = arena_take(&arena, yolo->rows, 4 * sizeof(float));
    candidates.scores = arena_take(&arena, yolo->rows, sizeof(float));
    candidates.classes = arena_take(&arena, yolo->rows, sizeof(int32_t));
    candidates.rows = arena_take(&arena, yolo->rows, sizeof(uint32_t));
    uint32_t *heap = arena_take(&arena, yolo->rows, sizeof(uint32_t));
    for (uint32_t i = 0; i < count; i++) {
        struct output output = {yolo, jobs[i].output, yolo->transposed ? 1 : yolo->columns,
                                yolo->transposed ? yolo->rows : 1};
        find_candidates(&output, &candidates);
        edge_select(&candidates, selection, &jobs[i].mapping, &jobs[i].found, heap);
    }
    return 0;
}

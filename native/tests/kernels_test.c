/* The kernels on every compiler and CPU. tests/kernels compares their results with NumPy's. */
#include "kernel_cases.h"

#include "../kernels/src/assignment.h"

#include <edgesdk/ring.h>

#define SIDE 6

static double cost_in_matrix(const void *matrix, int32_t row, int32_t column)
{
    return ((const double *)matrix)[row * SIDE + column];
}

static double cheapest_by_trying(const struct assignment *problem, int32_t row, unsigned taken)
{
    if (row == problem->rows) {
        return 0;
    }
    double least = cheapest_by_trying(problem, row + 1, taken);
    for (int32_t c = 0; c < problem->columns; c++) {
        double cost = problem->cost(problem->context, row, c);
        if (!(taken >> c & 1) && cost < 0 && isfinite(cost)) {
            least = fmin(least, cost + cheapest_by_trying(problem, row + 1, taken | 1u << c));
        }
    }
    return least;
}

static void assignment_is_optimal(struct draw *d)
{
    double costs[SIDE * SIDE], scratch[8 * SIDE], total = 0;
    for (int i = 0; i < SIDE * SIDE; i++) {
        costs[i] = below(d, 20) ? below(d, 12) - 8 : below(d, 2) ? NAN : -INFINITY;
    }
    struct assignment problem = {
        .rows = below(d, SIDE + 1), .cost = cost_in_matrix, .context = costs};
    problem.columns = below(d, SIDE + 1);
    int32_t column_of[SIDE];
    edge_assign(&problem, column_of, (struct arena){(uint8_t *)scratch});
    unsigned taken = 0;
    for (int32_t row = 0; row < problem.rows; row++) {
        if (column_of[row] != UNMATCHED) {
            CHECK(!(taken >> column_of[row] & 1));
            taken |= 1u << column_of[row];
            total += cost_in_matrix(costs, row, column_of[row]);
        }
    }
    CHECK(total == cheapest_by_trying(&problem, 0, 0));
}

/* Black, white, red and blue in limited-range BT.709, each enlarged to a row of 40 pixels. */
static void colour_bars_convert(void)
{
    static const uint8_t yuv[4][3] = {
        {16, 128, 128}, {235, 128, 128}, {63, 102, 240}, {32, 240, 118}};
    static const uint8_t rgb[4][3] = {{0, 0, 0}, {255, 255, 255}, {255, 0, 0}, {0, 0, 255}};
    const edge_tensor_format format = {
        .width = 40, .height = 1, .kind = EDGE_PLANES_RGB, .item_bytes = 1};
    static uint64_t scratch[(40 + EDGE_IMAGE_SPARE_COLUMNS) * EDGE_IMAGE_SCRATCH / 8];
    edge_image_job jobs[4];
    uint8_t out[4][40 * 3];
    for (int i = 0; i < 4; i++) {
        edge_image image = {{yuv[i], yuv[i] + 1, yuv[i] + 2},
                            EDGE_PLANES_YUV,
                            1,
                            1,
                            1,
                            1,
                            1,
                            1,
                            EDGE_COLOUR_BT709,
                            EDGE_RANGE_LIMITED};
        jobs[i] = (edge_image_job){image, {0, 0, 1, 1}, {0, 0, 40, 1}};
    }
    CHECK_EQ(edge_image_convert(jobs, 4, &format, out, scratch, sizeof scratch), 0);
    for (int i = 0; i < 4; i++) {
        for (int k = 0; k < 40 * 3; k++) {
            CHECK(abs(out[i][k] - rgb[i][k % 3]) <= 1);
        }
    }
}

int main(void)
{
    printf("instruction set: %s\n", edge_image_use_vectors(1));
    colour_bars_convert();
    struct draw d = {.seed = 1};
    for (int i = 0; i < soak_count(20000, 10); i++) {
        image_case(&d);
        jfif_case(&d);
        patch_case(&d);
        yolo_case(&d);
        unpack_case(&d);
        merge_case(&d);
        grey_case(&d);
        motion_case(&d);
        assignment_is_optimal(&d);
        if (i % 20 == 0) {
            floats_case(&d);
            tracker_case(&d);
        }
    }
    return 0;
}

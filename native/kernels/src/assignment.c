/* The Hungarian method by shortest augmenting paths: rows are added one by one, and Dijkstra's
 * search over reduced costs finds the cheapest way to make room for each. */
#include "assignment.h"

#include <math.h>
#include <stdbool.h>

struct solver {
    const struct assignment *problem;
    int32_t *column_of, *row_of;
    double *row_price, *column_price; /* the dual variables */
    /* Of the current search, by column. */
    double *distance;
    int32_t *reached_from;
    bool *settled;
};

/* A path ends at a free column, or at a row that becomes unmatched. */
struct path {
    double length;
    int32_t column, row;
};

/* Extends the search from `row`, which is `length` away. Returns the nearest column that is not
 * settled, or UNMATCHED if none can be reached. */
static int32_t relax(struct solver *s, int32_t row, double length)
{
    int32_t nearest = UNMATCHED;
    double least = INFINITY;
    for (int32_t c = 0; c < s->problem->columns; c++) {
        if (s->settled[c]) {
            continue;
        }
        double cost = s->problem->cost(s->problem->context, row, c);
        if (cost < 0 && isfinite(cost)) {
            double distance = length + cost - s->row_price[row] - s->column_price[c];
            if (distance < s->distance[c]) {
                s->distance[c] = distance;
                s->reached_from[c] = row;
            }
        }
        /* Among equals a free column ends the search, which keeps identical boxes cheap. */
        if (s->distance[c] < least ||
            (nearest != UNMATCHED && s->distance[c] == least && s->row_of[nearest] != UNMATCHED &&
             s->row_of[c] == UNMATCHED)) {
            least = s->distance[c];
            nearest = c;
        }
    }
    return nearest;
}

/* Every round settles a column, so this ends whatever the costs are. */
static struct path search(struct solver *s, int32_t start)
{
    for (int32_t c = 0; c < s->problem->columns; c++) {
        s->distance[c] = INFINITY;
        s->settled[c] = false;
    }
    struct path unmatching = {0, UNMATCHED, start};
    double length = 0;
    for (int32_t row = start;;) {
        if (length - s->row_price[row] < unmatching.length) {
            unmatching = (struct path){length - s->row_price[row], UNMATCHED, row};
        }
        int32_t column = relax(s, row, length);
        if (column == UNMATCHED || unmatching.length <= s->distance[column]) {
            return unmatching;
        }
        length = s->distance[column];
        s->settled[column] = true;
        row = s->row_of[column];
        if (row == UNMATCHED) {
            return (struct path){length, column, UNMATCHED};
        }
    }
}

static void add_row(struct solver *s, int32_t start)
{
    s->row_price[start] = 0;
    s->column_of[start] = UNMATCHED;
    struct path path = search(s, start);

    s->row_price[start] = path.length;
    for (int32_t c = 0; c < s->problem->columns; c++) {
        if (s->settled[c] && s->row_of[c] != UNMATCHED) {
            s->row_price[s->row_of[c]] += path.length - s->distance[c];
            s->column_price[c] -= path.length - s->distance[c];
        }
    }
    int32_t column = path.column;
    if (path.row != UNMATCHED) {
        column = s->column_of[path.row];
        s->column_of[path.row] = UNMATCHED;
    }
    /* Each row on the path moves to the column that it reached; `start` had none before. */
    while (column != UNMATCHED) {
        int32_t row = s->reached_from[column];
        int32_t vacated = s->column_of[row];
        s->row_of[column] = row;
        s->column_of[row] = column;
        column = vacated;
    }
}

void edge_assign(const struct assignment *problem, int32_t *column_of, struct arena arena)
{
    size_t columns = (size_t)problem->columns;
    struct solver s = {.problem = problem, .column_of = column_of};
    s.row_price = arena_take(&arena, (size_t)problem->rows, sizeof(double));
    s.column_price = arena_take(&arena, columns, sizeof(double));
    s.distance = arena_take(&arena, columns, sizeof(double));
    s.row_of = arena_take(&arena, columns, sizeof(int32_t));
    s.reached_from = arena_take(&arena, columns, sizeof(int32_t));
    s.settled = arena_take(&arena, columns, sizeof(bool));
    for (size_t c = 0; c < columns; c++) {
        s.column_price[c] = 0;
        s.row_of[c] = UNMATCHED;
    }
    for (int32_t row = 0; row < problem->rows; row++) {
        add_row(&s, row);
    }
}

/* assignment.h - the matching of rows to columns with the lowest total cost.
 *
 * A row may stay unmatched at no cost, so only pairs with a negative cost are ever matched. Costs
 * are computed on demand, which keeps the memory linear.
 */
#ifndef EDGE_ASSIGNMENT_H
#define EDGE_ASSIGNMENT_H

#include "arena.h"

#define UNMATCHED (-1)

struct assignment {
    int32_t rows, columns;
    /* A cost that is not finite forbids the pair. */
    double (*cost)(const void *context, int32_t row, int32_t column);
    const void *context;
};

/* Stores each row's column, or UNMATCHED, in `column_of`. Among equally good matchings, earlier
 * rows and columns are preferred. Uses 8 bytes per row and 25 per column of `arena`. */
void edge_assign(const struct assignment *problem, int32_t *column_of, struct arena arena);

#endif

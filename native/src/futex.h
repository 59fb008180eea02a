/* futex.h - wait on a word in shared memory, and wake its waiters. */
#ifndef EDGE_FUTEX_H
#define EDGE_FUTEX_H

#include "atomics.h"
#include <edgesdk/edgesdk.h>

/* Sleeps while *word == expected, at most `timeout` (UINT64_MAX: for ever). May return early;
 * returns 1 if a signal was the reason. */
int futex_sleep(const edge_word *word, uint32_t expected, edge_ns timeout);
void futex_wake_all(edge_word *word);

edge_ns clock_now(void);

/* A monotonic clock with a resolution of a few milliseconds, at a quarter of the cost. It is cheap
 * enough for every begin(). */
edge_ns clock_coarse(void);

#endif

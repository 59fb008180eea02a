/* base.h - time, random numbers, addresses and a bounded reader, for all of the client. */
#ifndef EDGE_CLIENT_BASE_H
#define EDGE_CLIENT_BASE_H

#include <edgesdk/client.h>

#include <stdbool.h>
#include <string.h>
#include <sys/param.h>
#include <time.h>

#define MS UINT64_C(1000000)
#define SECOND (1000 * MS)
#define NEVER UINT64_MAX

static inline edge_ns monotonic_ns(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (edge_ns)time.tv_sec * SECOND + (edge_ns)time.tv_nsec;
}

/* At most a year, which fits a 32-bit time_t. */
static inline struct timespec as_timespec(edge_ns span)
{
    return (struct timespec){(time_t)MIN(span / SECOND, 365 * 86400), (long)(span % SECOND)};
}

/* Returns whether `time` has come; if not, lowers *wake to it. */
static inline bool is_due(edge_ns time, edge_ns now, edge_ns *wake)
{
    if (time > now) {
        *wake = MIN(*wake, time);
    }
    return time <= now;
}

/* A linear congruential generator, for jitter and for spreading clients. Never for secrets. */
static inline uint64_t random_below(uint64_t *state, uint64_t bound)
{
    *state = *state * UINT64_C(6364136223846793005) + 1;
    return (*state >> 24) % bound;
}

/* In host byte order. */
struct endpoint {
    uint32_t ip;
    uint16_t port;
};

/* Reading past the end yields zeros and sets `failed`, so a parser checks once, at its end. */
struct reader {
    const uint8_t *at;
    size_t left;
    bool failed;
};

/* Splits off the next `size` bytes. */
static inline struct reader read_bytes(struct reader *from, size_t size)
{
    if (size > from->left) {
        *from = (struct reader){from->at, 0, true};
        return *from;
    }
    from->at += size;
    from->left -= size;
    return (struct reader){from->at - size, size, false};
}

static inline uint64_t read_number(struct reader *from, size_t size)
{
    struct reader bytes = read_bytes(from, size);
    uint64_t number = 0;
    for (size_t i = 0; i < bytes.left; i++) {
        number = number << 8 | bytes.at[i];
    }
    return number;
}

#endif

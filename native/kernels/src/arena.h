/* arena.h - divides the caller's scratch memory, whose size was checked beforehand. */
#ifndef EDGE_ARENA_H
#define EDGE_ARENA_H

#include <stddef.h>
#include <stdint.h>

struct arena {
    uint8_t *next;
};

/* Returns uninitialised room for `count` items, aligned to 8 bytes. */
static inline void *arena_take(struct arena *arena, size_t count, size_t item_bytes)
{
    void *taken = arena->next;
    arena->next += (count * item_bytes + 7) & ~(size_t)7;
    return taken;
}

#endif

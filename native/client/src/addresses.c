#include "addresses.h"

#define FIRST_BACKOFF (100 * MS)
#define LONGEST_BACKOFF (3 * SECOND)
#define SPREAD (20 * MS) /* or all clients would choose the nodes that respond first */
/* Queries become rare, so an announced address is kept through an outage of about ten minutes. */
#define LONGEST_ANNOUNCED_BACKOFF (25 * SECOND)
#define ANNOUNCED_FAILURES_MAX 40

/* An address that keeps failing is worth no more than a new announcement, unless it is a seed. */
static uint32_t worth(const struct address *address)
{
    if (address->origin == ADDRESS_ANNOUNCED) {
        return address->failures > 0 ? 1 : 2;
    }
    if (address->origin == ADDRESS_MEMBER) {
        return address->failures > 8 ? 2 : address->failures > 0 ? 8 : 32;
    }
    return address->origin == ADDRESS_SEED ? 32 : 0;
}

void edge_addresses_add(struct addresses *table, struct endpoint endpoint,
                        enum address_origin origin, uint32_t sender, edge_ns now)
{
    uint32_t network = endpoint.ip >> 24;
    if (origin != ADDRESS_SEED && (network == 0 || network >= 224 || endpoint.port == 0 ||
                                   (network == 127 && sender >> 24 != 127))) {
        return;
    }
    struct address added = {.endpoint = endpoint, .origin = origin}, *victim = NULL;
    size_t start = random_below(&table->random, ADDRESSES_MAX);
    for (size_t i = 0; i < ADDRESSES_MAX; i++) {
        struct address *entry = &table->entries[(start + i) % ADDRESSES_MAX];
        if (entry->origin != ADDRESS_UNUSED && entry->endpoint.ip == endpoint.ip &&
            entry->endpoint.port == endpoint.port) {
            if (entry->origin == ADDRESS_ANNOUNCED) {
                entry->retry_at = MIN(entry->retry_at, now + FIRST_BACKOFF); /* it may be back */
            }
            entry->origin = MAX(entry->origin, origin);
            return;
        }
        if (!entry->is_in_use && entry->origin != ADDRESS_SEED &&
            (!victim || worth(entry) < worth(victim))) {
            victim = entry;
        }
    }
    if (victim && worth(victim) <= worth(&added)) {
        added.retry_at = now + (origin == ADDRESS_ANNOUNCED) * random_below(&table->random, SPREAD);
        *victim = added;
    }
}

struct address *edge_addresses_take(struct addresses *table, const char *const *connected,
                                    size_t connected_count, edge_ns now, edge_ns *wake)
{
    struct address *chosen = NULL;
    uint32_t total = 0;
    for (struct address *entry = table->entries; entry < table->entries + ADDRESSES_MAX; entry++) {
        bool is_wanted = entry->origin != ADDRESS_UNUSED && !entry->is_in_use;
        for (size_t i = 0; is_wanted && i < connected_count; i++) {
            is_wanted = strcmp(entry->node, connected[i]) != 0;
        }
        /* A weighted draw, so that no kind of address can starve another. */
        if (is_wanted && is_due(entry->retry_at, now, wake)) {
            total += worth(entry);
            chosen = random_below(&table->random, total) < worth(entry) ? entry : chosen;
        }
    }
    if (chosen) {
        chosen->is_in_use = true;
    }
    return chosen;
}

void edge_addresses_release(struct addresses *table, struct address *address, edge_ns now)
{
    edge_ns longest =
        address->origin == ADDRESS_ANNOUNCED ? LONGEST_ANNOUNCED_BACKOFF : LONGEST_BACKOFF;
    edge_ns backoff = MIN(FIRST_BACKOFF << MIN(address->failures, 8), longest);
    address->retry_at = now + backoff / 2 + random_below(&table->random, backoff / 2);
    address->is_in_use = false;
    address->failures = MIN(address->failures + 1, 1000);
    if (address->origin == ADDRESS_ANNOUNCED && address->failures >= ANNOUNCED_FAILURES_MAX) {
        address->origin = ADDRESS_UNUSED;
    }
}

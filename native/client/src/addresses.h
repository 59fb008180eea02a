/* addresses.h - the bounded table of addresses at which there may be nodes, and when to try each.
 * Pure. Anyone on the LAN can announce addresses, so those never displace better ones. */
#ifndef EDGE_CLIENT_ADDRESSES_H
#define EDGE_CLIENT_ADDRESSES_H

#include "base.h"

#define ADDRESSES_MAX 96

/* In rising order of trust. */
enum address_origin { ADDRESS_UNUSED, ADDRESS_ANNOUNCED, ADDRESS_MEMBER, ADDRESS_SEED };

struct address {
    struct endpoint endpoint;
    enum address_origin origin;
    bool is_in_use;    /* by a connection, so it must stay in its entry */
    uint32_t failures; /* in a row */
    edge_ns retry_at;
    char node[64]; /* the node that was last met there, or empty */
};

struct addresses {
    struct address entries[ADDRESSES_MAX];
    uint64_t random;
};

/* Adds an address that the machine `sender` named, unless it cannot be a node's. */
void edge_addresses_add(struct addresses *table, struct endpoint endpoint,
                        enum address_origin origin, uint32_t sender, edge_ns now);

/* Draws an address that is due and does not lead to one of the `connected` nodes, and marks it as
 * in use. Returns NULL if there is none, and lowers *wake to the time at which there will be. */
struct address *edge_addresses_take(struct addresses *table, const char *const *connected,
                                    size_t connected_count, edge_ns now, edge_ns *wake);

/* Ends the use of an address, and delays the next by a backoff. */
void edge_addresses_release(struct addresses *table, struct address *address, edge_ns now);

#endif

/* mdns.h - multicast DNS queries for nodes (RFC 6762), their timing, and responses. Pure. */
#ifndef EDGE_CLIENT_MDNS_H
#define EDGE_CLIENT_MDNS_H

#include "base.h"

#define MDNS_QUERY_BYTES 37
#define MDNS_NODES_MAX 64

struct mdns_response {
    uint32_t count;
    struct endpoint nodes[MDNS_NODES_MAX];
    bool has_other_cluster;
};

void edge_mdns_query(uint8_t to[MDNS_QUERY_BYTES], uint16_t id);

/* Returns the pause after a query that followed a pause of `previous`, which is 0 for the first.
 * It is `jitter` longer than it must be. */
edge_ns edge_mdns_pause(edge_ns previous, edge_ns jitter);

/* Lists the addresses of the nodes of `cluster` in a packet from `sender`. Never fails: it uses the
 * records that precede a malformed one. */
struct mdns_response edge_mdns_parse(const uint8_t *data, size_t size, uint32_t sender,
                                     const char *cluster);

#endif

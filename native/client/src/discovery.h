/* discovery.h - fills the address table from seeds and multicast DNS, without blocking. */
#ifndef EDGE_CLIENT_DISCOVERY_H
#define EDGE_CLIENT_DISCOVERY_H

#include "addresses.h"

#include <pthread.h>

enum { QUERY_FD, GROUP_FD, RESOLVER_FD, DISCOVERY_FDS };

struct discovery {
    int fds[DISCOVERY_FDS]; /* -1 if unused */
    edge_ns queried_at, pause;
    edge_ns interfaces_checked_at;
    uint32_t interfaces_hash;
    bool was_connected;
    bool should_restart; /* the series of queries */
    bool saw_other_cluster;
    char unresolved[128]; /* a seed whose name has no address, or empty */
};

/* Returns 0 or -errno. For -EINVAL, *bad_seed is the invalid seed. Close it in either case. */
int edge_discovery_open(struct discovery *discovery, const edge_client_config *config,
                        struct addresses *table, const char **bad_seed);
void edge_discovery_close(struct discovery *discovery);

/* Sends queries if they are due, and lowers *wake to the time of the next. They become rarer, and
 * start anew when the camera's addresses change or its last connection ends. */
void edge_discovery_query(struct discovery *discovery, bool is_connected, uint64_t *random,
                          edge_ns now, edge_ns *wake);

/* Reads what has arrived on any descriptor. */
void edge_discovery_receive(struct discovery *discovery, struct addresses *table,
                            const char *cluster, edge_ns now);

/* Starts a thread with a small stack and all signals blocked. Returns 0 or -errno. */
int edge_start_thread(pthread_t *thread, void *(*run)(void *), void *argument);

#endif

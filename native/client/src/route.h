/* route.h - chooses a node for each attempt of a request, and detects nodes that have frozen.
 * Pure: the time is an argument. Sets of nodes are bit masks. */
#ifndef EDGE_CLIENT_ROUTE_H
#define EDGE_CLIENT_ROUTE_H

#include "base.h"

/* Two spare connections replace nodes that are silent, before those are given up. */
#define ROUTE_SPARE 2
#define ROUTE_NODES (EDGE_CLIENT_NODES_MAX + ROUTE_SPARE)

/* All zero while it is not connected. */
struct route_node {
    uint32_t capacity, in_flight;
    edge_ns service; /* smoothed latency per request in flight; 0 until the first answer */
    edge_ns used_at, measured_at;
    edge_ns round_trip, deviation; /* of pings, smoothed */
    edge_ns least_round_trip;
    edge_ns ping_delay; /* for which the last ping may queue behind uploads to other nodes */
    edge_ns alive_at, pinged_at;
    bool awaits_pong;
    bool is_silent; /* a pong is overdue */
};

struct route {
    struct route_node nodes[ROUTE_NODES];
    uint32_t expected; /* nodes whose first connection attempt is under way */
    uint32_t since_probe;
};

struct route_request {
    uint32_t pending; /* nodes that owe an answer */
    uint32_t refused; /* nodes that answered without results */
    uint32_t loading; /* those of them that are asked again at retry_at */
    edge_ns retry_at, pause;
};

enum { ROUTE_READY = 0, ROUTE_WAIT = -1, ROUTE_GIVE_UP = -2 };

/* Returns ROUTE_READY if a further attempt is due and a node could take it. Lowers *wake to the
 * time at which the decision changes by itself. */
int edge_route_check(const struct route *route, struct route_request *request, edge_ns now,
                     edge_ns *wake);

/* Like check(), but returns the node instead of ROUTE_READY, and counts the attempt as in flight.
 */
int edge_route_next(struct route *route, struct route_request *request, edge_ns now, edge_ns *wake);

/* Records a node's answer. Returns whether that ends the request. */
bool edge_route_answered(struct route_request *request, int node, uint32_t status, edge_ns now);

/* Forgets a node whose connection has ended. */
void edge_route_forget(struct route_request *request, int node);

/* Learns from an attempt that took `latency`, and was sent behind `ahead` others. */
void edge_route_measure(struct route_node *node, uint32_t status, edge_ns latency, uint32_t ahead,
                        edge_ns now);

/* Records a sign of life: a message, or progress of an upload that a ping is waiting behind. */
void edge_route_alive(struct route_node *node, edge_ns now);
void edge_route_pong(struct route_node *node, edge_ns now);

enum route_action { ROUTE_NOTHING, ROUTE_PING, ROUTE_DISCONNECT };

/* Updates is_silent, and lowers *wake to the time of the next check. `budget` is the shortest that
 * an open request on this node was given, or NEVER. */
enum route_action edge_route_watch(struct route_node *node, edge_ns budget, edge_ns now,
                                   edge_ns *wake);

#endif

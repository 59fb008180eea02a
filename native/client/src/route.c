#include "route.h"

#define UNMEASURED (100 * MS)
#define PROBE_AFTER (2 * SECOND)
#define PROBE_SHARE 10 /* at most one request in so many is a probe */
#define KEEPALIVE (3 * SECOND)
#define DISCONNECT_AFTER (5 * SECOND)

static edge_ns expected_latency(const struct route_node *node)
{
    if (node->service == 0) {
        return node->in_flight * UNMEASURED;
    }
    return (node->in_flight + 1) * node->service;
}

/* A node that was slow gets no requests, so only a probe can show that it has recovered. */
static int choose(struct route *route, uint32_t candidates, bool may_probe, edge_ns now)
{
    const struct route_node *nodes = route->nodes;
    int best = ROUTE_WAIT, stalest = ROUTE_WAIT;
    for (int i = 0; i < ROUTE_NODES; i++) {
        if (!(candidates >> i & 1)) {
            continue;
        }
        if (best < 0 || expected_latency(&nodes[i]) < expected_latency(&nodes[best])) {
            best = i;
        }
        if (nodes[i].in_flight == 0 && now >= nodes[i].used_at + PROBE_AFTER &&
            (stalest < 0 || nodes[i].used_at < nodes[stalest].used_at)) {
            stalest = i;
        }
    }
    if (may_probe && ++route->since_probe >= PROBE_SHARE && stalest >= 0) {
        route->since_probe = 0;
        return stalest;
    }
    return best;
}

/* Returns the nodes that respond, have room, and have not refused the request. */
static uint32_t candidates_for(const struct route *route, const struct route_request *request)
{
    uint32_t candidates = 0;
    for (int i = 0; i < ROUTE_NODES; i++) {
        const struct route_node *node = &route->nodes[i];
        candidates |= (uint32_t)(node->in_flight < node->capacity && !node->is_silent) << i;
    }
    return candidates & ~request->refused;
}

int edge_route_check(const struct route *route, struct route_request *request, edge_ns now,
                     edge_ns *wake)
{
    uint32_t connected = 0, responsive = 0;
    for (int i = 0; i < ROUTE_NODES; i++) {
        connected |= (uint32_t)(route->nodes[i].capacity > 0) << i;
        responsive |= (uint32_t)(route->nodes[i].capacity > 0 && !route->nodes[i].is_silent) << i;
    }
    if (request->pending & responsive) {
        return ROUTE_WAIT;
    }
    if (request->loading && is_due(request->retry_at, now, wake)) {
        request->refused &= ~request->loading;
        request->loading = 0;
    }
    if (connected && !((connected | route->expected) & ~request->refused) && !request->loading) {
        return ROUTE_GIVE_UP;
    }
    return candidates_for(route, request) ? ROUTE_READY : ROUTE_WAIT;
}

int edge_route_next(struct route *route, struct route_request *request, edge_ns now, edge_ns *wake)
{
    int verdict = edge_route_check(route, request, now, wake);
    if (verdict != ROUTE_READY) {
        return verdict;
    }

    bool is_first = !request->pending && !request->refused;
    int chosen = choose(route, candidates_for(route, request), is_first, now);
    struct route_node *node = &route->nodes[chosen];
    if (node->in_flight++ == 0 && !node->awaits_pong) {
        node->alive_at = now; /* an idle node had no reason to send anything */
    }
    node->used_at = now;
    request->pending |= 1u << chosen;
    return chosen;
}

bool edge_route_answered(struct route_request *request, int node, uint32_t status, edge_ns now)
{
    request->pending &= ~(1u << node);
    request->refused |= 1u << node;
    if (status == EDGE_STATUS_LOADING) {
        if (!request->loading) {
            request->pause = MIN(MAX(2 * request->pause, 100 * MS), 400 * MS);
            request->retry_at = now + request->pause;
        }
        request->loading |= 1u << node;
    }
    bool is_final = status == EDGE_STATUS_LATE || status == EDGE_STATUS_LIMITED ||
                    status == EDGE_STATUS_INVALID;
    return status == EDGE_STATUS_OK || (is_final && !request->pending);
}

void edge_route_forget(struct route_request *request, int node)
{
    request->pending &= ~(1u << node);
    request->refused &= ~(1u << node);
    request->loading &= ~(1u << node);
}

void edge_route_measure(struct route_node *node, uint32_t status, edge_ns latency, uint32_t ahead,
                        edge_ns now)
{
    if (status == EDGE_STATUS_LIMITED || status == EDGE_STATUS_INVALID) {
        return; /* not the node's doing */
    }
    edge_ns sample = MAX(latency / (ahead + 1), 1);
    if (status != EDGE_STATUS_OK) { /* a quick refusal must not make a node look fast */
        sample = MAX(sample, MIN(2 * node->service + UNMEASURED, 10 * SECOND));
    }
    bool is_stale = node->service == 0 || now >= node->measured_at + PROBE_AFTER / 2;
    node->service = is_stale ? sample : (3 * node->service + sample) / 4;
    node->measured_at = now;
}

void edge_route_alive(struct route_node *node, edge_ns now)
{
    node->alive_at = now;
    node->is_silent = false;
}

void edge_route_pong(struct route_node *node, edge_ns now)
{
    if (node->awaits_pong) {
        /* Limited, so that one freeze does not slow the detection of the next. */
        edge_ns sample = MIN(now - MAX(node->pinged_at, node->alive_at), 250 * MS);
        edge_ns error = MAX(sample, node->round_trip) - MIN(sample, node->round_trip);
        node->deviation = (3 * node->deviation + error) / 4;
        node->round_trip = node->round_trip ? (7 * node->round_trip + sample) / 8 : sample;
        if (node->least_round_trip == 0 || now - node->pinged_at < node->least_round_trip) {
            node->least_round_trip = now - node->pinged_at;
        }
    }
    node->awaits_pong = false;
}

enum route_action edge_route_watch(struct route_node *node, edge_ns budget, edge_ns now,
                                   edge_ns *wake)
{
    edge_ns interval = MIN(MAX(budget / 10, 10 * MS), 500 * MS);
    if (!node->awaits_pong) {
        edge_ns ping_at = node->pinged_at ? node->pinged_at + KEEPALIVE : now;
        if (budget != NEVER) {
            ping_at = MIN(ping_at, node->alive_at + interval);
        }
        if (!is_due(ping_at, now, wake)) {
            return ROUTE_NOTHING;
        }
        node->awaits_pong = true;
        node->pinged_at = now;
        *wake = MIN(*wake, now + interval);
        return ROUTE_PING;
    }
    /* Jitter may extend the wait only so far that another node still has time. */
    edge_ns patience = interval + 2 * node->round_trip + MIN(4 * node->deviation, 2 * interval);
    edge_ns since = MAX(node->pinged_at + node->ping_delay, node->alive_at);
    node->is_silent |= is_due(since + patience, now, wake);
    return is_due(since + DISCONNECT_AFTER, now, wake) ? ROUTE_DISCONNECT : ROUTE_NOTHING;
}

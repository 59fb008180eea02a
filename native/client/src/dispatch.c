/* dispatch.c - decides which open request is sent next, and ends those that cannot succeed. */
#include "state.h"

#include <inttypes.h>
#include <stdio.h>

#define ROTATION_INTERVAL (2 * SECOND)
#define LONGEST_ROUND_TRIP (200 * MS) /* more is a busy node, rather than distance */

static void end_unsent(edge_client *client, struct slot *slot, edge_ns now)
{
    edge_answer *answer = &slot->answer;
    if (answer->status == EDGE_STATUS_OK) { /* otherwise, a node's refusal says more */
        answer->status = EDGE_STATUS_LATE;
        snprintf(answer->message, sizeof answer->message,
                 "not sent: the uplink carries %" PRIu64 " kB/s, too little for this image of "
                 "%" PRIu32 " kB by its deadline; send fewer or smaller images",
                 edge_uplink_rate(&client->uplink) / 1000, slot->request.image_bytes / 1000);
        client->unsent += slot->attempts == 0;
    }
    edge_slot_end(client, slot, now);
}

static void expire(edge_client *client, struct slot *slot, edge_ns now)
{
    edge_answer *answer = &slot->answer;
    bool was_refused = answer->status != EDGE_STATUS_OK;
    if (!was_refused || (slot->route.pending && answer->status != EDGE_STATUS_LOADING)) {
        *answer = (edge_answer){.tag = answer->tag, .status = EDGE_STATUS_LATE};
        if (slot->deadline <= slot->submitted_at) {
            strcpy(answer->message, "the deadline had passed when the request was submitted: "
                                    "deadline_ns is a time of CLOCK_MONOTONIC, not a duration");
        } else if (edge_links_connected(client) == 0) {
            answer->status = EDGE_STATUS_NO_NODE;
            edge_explain_no_node(client, answer->message);
        } else if (slot->route.pending) {
            snprintf(
                answer->message, sizeof answer->message,
                "%s did not answer by the deadline: it is overloaded, or the network is too slow",
                client->links[__builtin_ctz(slot->route.pending)].address->node);
        } else if (client->uplink.backlog >= UPLINK_BUSY_BYTES) {
            strcpy(answer->message,
                   "not sent: earlier images filled the uplink until the deadline");
            client->unsent += slot->attempts == 0;
        } else {
            strcpy(answer->message, "every connected node was silent or full until the deadline");
        }
    }
    edge_slot_end(client, slot, now);
}

/* An image goes without its list only if no connected node takes lists. */
static bool needs_lists(const edge_client *client, const struct wire_request *request)
{
    bool is_taken = false;
    for (int i = 0; i < ROUTE_NODES; i++) {
        is_taken |= client->links[i].takes_lists;
    }
    return request->list.items && (is_taken || request->image_bytes == 0);
}

/* Returns the nodes whose greeting shows that they cannot serve the request. */
static uint32_t unsuitable_nodes(const edge_client *client, const struct wire_request *request)
{
    uint32_t nodes = 0;
    bool has_needed_list = needs_lists(client, request);
    for (int i = 0; i < ROUTE_NODES; i++) {
        const struct link *link = &client->links[i];
        bool is_too_large = request->image_bytes > link->image_bytes_max;
        bool is_too_new = (!link->takes_options && edge_wire_needs_options(request)) ||
                          (!link->takes_lists && has_needed_list);
        nodes |= (uint32_t)(link->state == LINK_READY && (is_too_large || is_too_new)) << i;
    }
    return nodes;
}

static void explain_unsuitable(const struct link *link, struct slot *slot)
{
    edge_answer *answer = &slot->answer;
    answer->status = EDGE_STATUS_INVALID;
    if (slot->request.image_bytes > link->image_bytes_max) {
        snprintf(answer->message, sizeof answer->message,
                 "the image has %u bytes, but %s accepts at most %u", slot->request.image_bytes,
                 link->address->node, link->image_bytes_max);
    } else if (slot->request.list.items) {
        snprintf(answer->message, sizeof answer->message,
                 "%s runs release 0.10 or earlier, which takes no detections: upgrade it",
                 link->address->node);
    } else {
        snprintf(answer->message, sizeof answer->message,
                 "%s runs release 0.4, which needs a model and has no regions: upgrade it",
                 link->address->node);
    }
}

static void give_up(edge_client *client, struct slot *slot, edge_ns now, edge_ns *wake)
{
    uint32_t unsuitable = unsuitable_nodes(client, &slot->request);
    if (unsuitable && slot->answer.status == EDGE_STATUS_OK) {
        explain_unsuitable(&client->links[__builtin_ctz(unsuitable)], slot);
    }

    /* In a larger cluster, a node to which there is no connection may have the model. */
    bool should_rotate = slot->answer.status == EDGE_STATUS_NO_MODEL &&
                         edge_links_connected(client) >= client->nodes_wanted &&
                         now >= client->rotated_at + ROTATION_INTERVAL;
    edge_slot_end(client, slot, now);
    if (should_rotate) {
        client->rotated_at = now;
        *wake = now;
        edge_links_close_slowest_idle(client, now);
    }
}

/* Ends the request if it cannot succeed. Returns UPLINK_TOO_LATE unless it could be sent now. */
static enum uplink_arrival review(edge_client *client, struct slot *slot, edge_ns now,
                                  edge_ns *wake)
{
    if (is_due(slot->deadline, now, wake)) {
        expire(client, slot, now);
        return UPLINK_TOO_LATE;
    }

    slot->route.refused |= unsuitable_nodes(client, &slot->request);
    int verdict = edge_route_check(&client->route, &slot->route, now, wake);
    if (verdict == ROUTE_GIVE_UP) {
        give_up(client, slot, now, wake);
    }
    if (verdict != ROUTE_READY) {
        return UPLINK_TOO_LATE;
    }

    enum uplink_arrival arrival = edge_uplink_predict(&client->uplink, slot->request.image_bytes,
                                                      slot->submitted_at, slot->deadline, now);
    bool is_only_for_camera = slot->request.model[0] == 0;
    if (is_only_for_camera && slot->attempts == 0 && slot->request.id < client->newest_sent_id) {
        arrival = UPLINK_TOO_LATE; /* a camera takes no frame after a newer one */
    }
    if (arrival == UPLINK_TOO_LATE && !slot->route.pending) {
        end_unsent(client, slot, now);
    }
    return arrival;
}

static void assign(edge_client *client, struct slot *slot, edge_ns now, edge_ns *wake)
{
    int chosen = edge_route_next(&client->route, &slot->route, now, wake);
    if (chosen < 0) {
        return; /* its node's connection was closed during this turn */
    }
    uint32_t ahead = client->route.nodes[chosen].in_flight - 1;
    client->links[chosen].attempts[ahead] =
        (struct attempt){slot, slot->request.id, now, ahead, false};
    slot->attempts++;
    client->newest_sent_id = MAX(client->newest_sent_id, slot->request.id);
    client->uplink.backlog += slot->request.image_bytes;
    *wake = now; /* for the next request, and to watch the node */
}

/* Returns the round-trip time of the connections that have a backlog. */
static edge_ns observe_uplink(edge_client *client, edge_ns now, edge_ns *wake)
{
    uint64_t delivered = 0;
    uint64_t backlog = 0;
    edge_ns round_trip = 0;
    for (struct link *link = client->links; link < client->links + ROUTE_NODES; link++) {
        if (link->state != LINK_READY) {
            continue;
        }
        const struct route_node *node = node_of(client, link);
        delivered += edge_link_observe(client, link);
        if (link->backlog > 0 && !node->is_silent) {
            backlog += link->backlog;
            round_trip = MAX(round_trip, node->least_round_trip);
        }
    }

    edge_uplink_observe(&client->uplink, delivered, backlog, now);
    if (backlog >= UPLINK_BUSY_BYTES) {
        *wake = MIN(*wake, now + UPLINK_POLL);
    }
    return MIN(round_trip, LONGEST_ROUND_TRIP);
}

void edge_dispatch(edge_client *client, edge_ns now, edge_ns *wake)
{
    edge_ns round_trip = observe_uplink(client, now, wake);

    /* The oldest request that arrives early, or else the newest that arrives in time. On an uplink
     * that is too slow for all requests, strict order would make every one of them late. */
    struct slot *chosen = NULL;
    bool is_early = false;
    for (struct slot *slot = client->open.first, *next; slot; slot = next) {
        next = slot->next;
        enum uplink_arrival arrival = review(client, slot, now, wake);
        if (arrival != UPLINK_TOO_LATE && !is_early) {
            chosen = slot;
            is_early = arrival == UPLINK_EARLY;
        }
    }

    if (chosen && edge_uplink_has_room(&client->uplink, round_trip, now)) {
        assign(client, chosen, now, wake);
    }
}

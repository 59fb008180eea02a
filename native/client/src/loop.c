/* loop.c - the background thread: maintains connections, assigns requests and enforces deadlines.
 */
#include "state.h"

#include <poll.h>
#include <stdio.h>
#include <sys/eventfd.h>

#define SLOW_CONNECTION (500 * MS) /* after this, another address is tried as well */

static uint32_t count_connected(const edge_client *client)
{
    uint32_t count = 0;
    for (int i = 0; i < ROUTE_NODES; i++) {
        count += client->links[i].state == LINK_READY;
    }
    return count;
}

static void explain_no_node(const edge_client *client, char to[EDGE_CLIENT_MESSAGE_BYTES])
{
    const char *format = "no node was found: check that one is running on this LAN, or give a seed";
    const char *detail = "";
    if (client->problem.rank > 0) {
        format = "no node is connected: %.230s";
        detail = client->problem.text;
    } else if (client->discovery.unresolved[0]) {
        format = "no node was found: the seed %s has no IPv4 address";
        detail = client->discovery.unresolved;
    } else if (client->discovery.saw_other_cluster) {
        format = "no node was found, except of another cluster than the bundle's";
    }
    for (int i = 0; i < ROUTE_NODES && client->problem.rank == 0; i++) {
        if (client->links[i].state != LINK_UNUSED) {
            format = "no node is connected yet: the first connection is being made";
        }
    }
    snprintf(to, EDGE_CLIENT_MESSAGE_BYTES, format, detail);
}

static void close_slowest_idle(edge_client *client, edge_ns now)
{
    struct link *slowest = NULL;
    for (struct link *link = client->links; link < client->links + ROUTE_NODES; link++) {
        const struct route_node *node = node_of(client, link);
        if (link->state == LINK_READY && node->in_flight == 0 &&
            (!slowest || node->service > node_of(client, slowest)->service)) {
            slowest = link;
        }
    }
    if (slowest) {
        edge_link_close(client, slowest, now);
    }
}

static void maintain_links(edge_client *client, edge_ns now, edge_ns *wake)
{
    struct link *end = client->links + client->nodes_wanted + ROUTE_SPARE;
    const char *connected[ROUTE_NODES];
    uint32_t connected_count = 0, responsive = 0, connecting = 0;
    for (struct link *link = client->links; link < end; link++) {
        if (link->state != LINK_UNUSED) {
            edge_link_watch(client, link, now, wake);
        }
        if (link->state == LINK_READY) {
            connected[connected_count++] = link->address->node;
            responsive += !node_of(client, link)->is_silent;
        } else if (link->state != LINK_UNUSED) {
            connecting += !is_due(link->opened_at + SLOW_CONNECTION, now, wake);
        }
    }
    client->route.expected = 0;
    for (struct link *link = client->links; link < end; link++) {
        if (link->state == LINK_UNUSED && responsive + connecting < client->nodes_wanted) {
            struct address *address =
                edge_addresses_take(&client->addresses, connected, connected_count, now, wake);
            if (address) {
                edge_link_open(client, link, address, now);
                connecting++;
                *wake = now;
            }
        }
        if (link->state != LINK_UNUSED && link->state != LINK_READY &&
            link->address->failures == 0 && now < link->opened_at + SLOW_CONNECTION) {
            client->route.expected |= 1u << (link - client->links);
        }
    }
    if (responsive > client->nodes_wanted) {
        close_slowest_idle(client, now);
    }
    edge_discovery_query(&client->discovery, connected_count > 0, &client->addresses.random, now,
                         wake);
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
        } else if (count_connected(client) == 0) {
            answer->status = EDGE_STATUS_NO_NODE;
            explain_no_node(client, answer->message);
        } else if (slot->route.pending) {
            snprintf(
                answer->message, sizeof answer->message,
                "%s did not answer by the deadline: it is overloaded, or the network is too slow",
                client->links[__builtin_ctz(slot->route.pending)].address->node);
        } else {
            strcpy(answer->message, "every connected node was silent or full until the deadline");
        }
    }
    edge_slot_end(client, slot, now);
}

static void assign(edge_client *client, struct slot *slot, edge_ns now, edge_ns *wake)
{
    for (int i = 0; i < ROUTE_NODES; i++) {
        const struct link *link = &client->links[i];
        if (link->state == LINK_READY && slot->request.image_bytes > link->image_bytes_max) {
            slot->route.refused |= 1u << i;
            slot->answer.status = EDGE_STATUS_INVALID;
            snprintf(slot->answer.message, sizeof slot->answer.message,
                     "the image has %u bytes, but %s accepts at most %u", slot->request.image_bytes,
                     link->address->node, link->image_bytes_max);
        }
    }
    int chosen = edge_route_next(&client->route, &slot->route, now, wake);
    if (chosen >= 0) {
        uint32_t ahead = client->route.nodes[chosen].in_flight - 1;
        client->links[chosen].attempts[ahead] =
            (struct attempt){slot, slot->request.id, now, ahead, false};
        slot->attempts++;
        *wake = now; /* its node is watched from the next turn on */
    } else if (chosen == ROUTE_GIVE_UP) {
        /* In a larger cluster, a node to which there is no connection may have the model. */
        bool should_rotate = slot->answer.status == EDGE_STATUS_NO_MODEL &&
                             count_connected(client) >= client->nodes_wanted &&
                             now >= client->rotated_at + 2 * SECOND;
        edge_slot_end(client, slot, now);
        if (should_rotate) {
            client->rotated_at = *wake = now;
            close_slowest_idle(client, now);
        }
    }
}

/* Publishes the state, and accepts the submitted requests. Returns false to end the thread. */
static bool exchange(edge_client *client)
{
    uint32_t connected = count_connected(client);
    char message[EDGE_CLIENT_MESSAGE_BYTES] = "";
    if (connected == 0) {
        explain_no_node(client, message);
    }
    pthread_mutex_lock(&client->lock);
    client->info.nodes = connected;
    memcpy(client->info.message, message, sizeof message);
    while (client->submitted.first) {
        struct slot *slot = client->submitted.first;
        edge_queue_remove(&client->submitted, slot);
        edge_queue_push(&client->open, slot);
    }
    bool is_closing = client->is_closing;
    pthread_mutex_unlock(&client->lock);
    return !is_closing;
}

static void transfer(edge_client *client, edge_ns wake)
{
    struct pollfd fds[3 + ROUTE_NODES] = {{client->wake_fd, POLLIN, 0},
                                          {client->discovery.mdns_fd, POLLIN, 0},
                                          {client->discovery.resolver_fd, POLLIN, 0}};
    for (int i = 0; i < ROUTE_NODES; i++) {
        struct link *link = &client->links[i];
        bool was_ready = link->state == LINK_READY;
        bool has_output = was_ready ? edge_link_send(client, link) : link->stream.is_blocked;
        fds[3 + i].fd = link->state == LINK_UNUSED ? -1 : link->stream.fd;
        fds[3 + i].events = has_output ? POLLIN | POLLOUT : POLLIN;
        if (link->has_more_input || (was_ready && link->state == LINK_UNUSED)) {
            wake = 0;
        }
    }
    edge_ns now = monotonic_ns();
    struct timespec timeout = as_timespec(wake - MIN(wake, now));
    ppoll(fds, 3 + ROUTE_NODES, &timeout, NULL);
    if (fds[0].revents) {
        eventfd_read(client->wake_fd, &(eventfd_t){0});
    }
    if (fds[1].revents || fds[2].revents) {
        edge_discovery_receive(&client->discovery, &client->addresses, client->identity.cluster,
                               monotonic_ns());
    }
    /* One handshake per turn, after which all input is read: its arithmetic takes long enough on a
     * camera for the other nodes to seem silent. */
    bool shook_hands = false;
    for (int i = 0; i < ROUTE_NODES && !shook_hands; i++) {
        struct link *link = &client->links[i];
        if (fds[3 + i].revents && link->state != LINK_UNUSED && link->state < LINK_GREETING) {
            edge_link_receive(client, link);
            shook_hands = true;
        }
    }
    for (int i = 0; i < ROUTE_NODES; i++) {
        struct link *link = &client->links[i];
        if (link->state >= LINK_GREETING &&
            (shook_hands || link->has_more_input || fds[3 + i].revents & ~POLLOUT)) {
            edge_link_receive(client, link);
        }
    }
}

void *edge_client_run(void *argument)
{
    edge_client *client = argument;
    while (exchange(client)) {
        edge_ns now = monotonic_ns(), wake = NEVER;
        uint32_t connected = count_connected(client);
        edge_ns problem_at = client->problem.at;
        maintain_links(client, now, &wake);
        for (struct slot *slot = client->open.first, *next; slot; slot = next) {
            next = slot->next;
            if (is_due(slot->deadline, now, &wake)) {
                expire(client, slot, now);
            } else {
                assign(client, slot, now, &wake);
            }
        }
        bool has_news = connected != count_connected(client) || problem_at != client->problem.at;
        transfer(client, has_news ? now : wake);
    }
    for (struct link *link = client->links; link < client->links + ROUTE_NODES; link++) {
        if (link->state != LINK_UNUSED) {
            edge_link_close(client, link, 0);
        }
    }
    return NULL;
}

/* loop.c - the background thread: maintains the connections, and waits for their events. */
#include "state.h"

#include <poll.h>
#include <stdio.h>
#include <sys/eventfd.h>

#define SLOW_CONNECTION (500 * MS) /* after this, another address is tried as well */

uint32_t edge_links_connected(const edge_client *client)
{
    uint32_t count = 0;
    for (int i = 0; i < ROUTE_NODES; i++) {
        count += client->links[i].state == LINK_READY;
    }
    return count;
}

void edge_explain_no_node(const edge_client *client, char to[EDGE_CLIENT_MESSAGE_BYTES])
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

void edge_links_close_slowest_idle(edge_client *client, edge_ns now)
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
        edge_links_close_slowest_idle(client, now);
    }
    edge_discovery_query(&client->discovery, connected_count > 0, &client->addresses.random, now,
                         wake);
}

/* Publishes the state, and accepts the submitted requests. Returns false to end the thread. */
static bool exchange(edge_client *client)
{
    uint32_t connected = edge_links_connected(client);
    char message[EDGE_CLIENT_MESSAGE_BYTES] = "";
    if (connected == 0) {
        edge_explain_no_node(client, message);
    }
    pthread_mutex_lock(&client->lock);
    client->info.nodes = connected;
    memcpy(client->info.message, message, sizeof message);
    client->uplink_info.bytes_per_second = edge_uplink_rate(&client->uplink);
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
    struct pollfd fds[1 + DISCOVERY_FDS + ROUTE_NODES] = {{client->wake_fd, POLLIN, 0}};
    struct pollfd *discovery_fds = fds + 1;
    struct pollfd *link_fds = discovery_fds + DISCOVERY_FDS;
    for (int i = 0; i < DISCOVERY_FDS; i++) {
        discovery_fds[i] = (struct pollfd){client->discovery.fds[i], POLLIN, 0};
    }
    for (int i = 0; i < ROUTE_NODES; i++) {
        struct link *link = &client->links[i];
        bool was_ready = link->state == LINK_READY;
        bool has_output = was_ready ? edge_link_send(client, link) : link->stream.is_blocked;
        link_fds[i].fd = link->state == LINK_UNUSED ? -1 : link->stream.fd;
        link_fds[i].events = has_output ? POLLIN | POLLOUT : POLLIN;
        if (link->has_more_input || (was_ready && link->state == LINK_UNUSED)) {
            wake = 0;
        }
    }
    edge_ns now = monotonic_ns();
    struct timespec timeout = as_timespec(wake - MIN(wake, now));
    ppoll(fds, sizeof fds / sizeof *fds, &timeout, NULL);
    if (fds[0].revents) {
        eventfd_read(client->wake_fd, &(eventfd_t){0});
    }
    if (discovery_fds[QUERY_FD].revents || discovery_fds[GROUP_FD].revents ||
        discovery_fds[RESOLVER_FD].revents) {
        edge_discovery_receive(&client->discovery, &client->addresses, client->identity.cluster,
                               monotonic_ns());
    }
    /* One handshake per turn, after which all input is read: its arithmetic takes long enough on a
     * camera for the other nodes to seem silent. */
    bool shook_hands = false;
    for (int i = 0; i < ROUTE_NODES && !shook_hands; i++) {
        struct link *link = &client->links[i];
        if (link_fds[i].revents && link->state != LINK_UNUSED && link->state < LINK_GREETING) {
            edge_link_receive(client, link);
            shook_hands = true;
        }
    }
    for (int i = 0; i < ROUTE_NODES; i++) {
        struct link *link = &client->links[i];
        if (link->state >= LINK_GREETING &&
            (shook_hands || link->has_more_input || link_fds[i].revents & ~POLLOUT)) {
            edge_link_receive(client, link);
        }
    }
}

void *edge_client_run(void *argument)
{
    edge_client *client = argument;
    while (exchange(client)) {
        edge_ns now = monotonic_ns(), wake = NEVER;
        uint32_t connected = edge_links_connected(client);
        edge_ns problem_at = client->problem.at;
        maintain_links(client, now, &wake);
        edge_dispatch(client, now, &wake);
        bool has_news =
            connected != edge_links_connected(client) || problem_at != client->problem.at;
        transfer(client, has_news ? now : wake);
    }
    for (struct link *link = client->links; link < client->links + ROUTE_NODES; link++) {
        if (link->state != LINK_UNUSED) {
            edge_link_close(client, link, 0);
        }
    }
    return NULL;
}

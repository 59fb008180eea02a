/* link.c - one connection to a node: its handshake, its messages and its liveness. */
#include "state.h"

#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <sys/ioctl.h>
#include <unistd.h>

#define CONNECT_TIMEOUT (1500 * MS) /* allows for one lost SYN */
#define WELCOME_TIMEOUT (10 * SECOND)
#define LONGEST_PING_DELAY (2 * SECOND)
#define RECORDS_PER_TURN 8 /* then deadlines and other connections get their turn */

enum rank { UNREACHABLE = 1, INCOMPATIBLE, REFUSED };

void edge_link_close(edge_client *client, struct link *link, edge_ns now)
{
    for (struct slot *slot = client->open.first; slot; slot = slot->next) {
        edge_route_forget(&slot->route, (int)(link - client->links));
    }
    if (link->image_at < link->image_end) {
        edge_buffer_hold(client, link->buffer, -1);
    }
    /* Only a connection that lasted resets the backoff: a node may fail right after its welcome. */
    if (link->state == LINK_READY && now >= link->opened_at + 2 * SECOND) {
        link->address->failures = 0;
    }
    edge_addresses_release(&client->addresses, link->address, now);
    edge_tls_end(&link->stream);
    if (link->stream.fd >= 0) {
        close(link->stream.fd);
    }
    *node_of(client, link) = (struct route_node){0};
    memset(link, 0, offsetof(struct link, attempts));
}

static void fail(edge_client *client, struct link *link, enum rank rank, const char *reason)
{
    edge_ns now = monotonic_ns();
    if ((int)rank >= client->problem.rank || now >= client->problem.at + 10 * SECOND) {
        struct endpoint at = link->address->endpoint;
        snprintf(client->problem.text, sizeof client->problem.text, "%u.%u.%u.%u:%u: %s",
                 at.ip >> 24, at.ip >> 16 & 255, at.ip >> 8 & 255, at.ip & 255, at.port, reason);
        client->problem.rank = (int)rank;
        client->problem.at = now;
    }
    edge_link_close(client, link, now);
}

static void fail_socket(edge_client *client, struct link *link, int error)
{
    fail(client, link, UNREACHABLE,
         error == ECONNREFUSED ? "connection refused: check the port and that the node is running"
         : error == 0          ? "the node closed the connection"
                               : edge_strerror(-error));
}

static void fail_tls(edge_client *client, struct link *link, int error)
{
    if (error == TLS_REVOKED) {
        fail(client, link, REFUSED, "this client's certificate is revoked: issue a new bundle");
    } else if (error == TLS_REJECTED) {
        fail(client, link, REFUSED,
             "the node refused this client's certificate: check the node's log and its clock");
    } else if (error == TLS_OTHER_CLUSTER) {
        fail(client, link, INCOMPATIBLE, "the node belongs to another cluster than the bundle");
    } else if (error == TLS_NOT_A_NODE) {
        fail(client, link, INCOMPATIBLE, "the certificate at this address is not a node's");
    } else if (error == TLS_PROTOCOL) {
        fail(client, link, INCOMPATIBLE, "TLS 1.3 failed: check that this is a cluster port");
    } else if (link->state == LINK_GREETING) {
        fail(client, link, INCOMPATIBLE,
             "the node closed the connection without a welcome: it is starting, or runs an earlier "
             "release that must be upgraded");
    } else {
        fail_socket(client, link, link->stream.error);
    }
}

void edge_link_open(edge_client *client, struct link *link, struct address *address, edge_ns now)
{
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    link->state = LINK_CONNECTING;
    link->address = address;
    link->opened_at = now;
    link->stream = (struct tls_stream){.fd = fd, .is_blocked = true};
    struct sockaddr_in to = {.sin_family = AF_INET,
                             .sin_port = htons(address->endpoint.port),
                             .sin_addr = {htonl(address->endpoint.ip)}};
    if (fd < 0 || (connect(fd, (struct sockaddr *)&to, sizeof to) < 0 && errno != EINPROGRESS)) {
        fail_socket(client, link, errno);
        return;
    }
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
}

static void leave_if_revoked(edge_client *client, struct link *link)
{
    if (link->state >= LINK_GREETING && edge_tls_is_revoked(&client->identity, link->stream.peer)) {
        fail(client, link, INCOMPATIBLE, "the node was removed from the cluster (revoked)");
    }
}

static void on_welcome(edge_client *client, struct link *link, const struct wire_message *message,
                       edge_ns now)
{
    memcpy(link->address->node, message->welcome.node, sizeof link->address->node);
    link->address->origin = MAX(link->address->origin, ADDRESS_MEMBER);
    for (struct link *other = client->links; other < client->links + ROUTE_NODES; other++) {
        if (other->state == LINK_READY && strcmp(other->address->node, link->address->node) == 0) {
            edge_link_close(client, link, now); /* a second address of one node */
            return;
        }
    }
    link->state = LINK_READY;
    link->record.size = 0;
    link->image_bytes_max = message->welcome.image_bytes;
    node_of(client, link)->capacity = MIN(message->welcome.in_flight, ATTEMPTS_MAX);
    client->problem.rank = 0;
}

static void on_answer(edge_client *client, struct link *link, struct wire_message *message,
                      edge_ns now)
{
    struct route_node *node = node_of(client, link);
    uint32_t index = 0, status = message->answer.status;
    while (index < node->in_flight && link->attempts[index].id != message->id) {
        index++;
    }
    if (index == node->in_flight) {
        return;
    }
    struct attempt attempt = link->attempts[index];
    struct slot *slot = attempt.slot;
    edge_attempt_remove(client, link, index);
    edge_route_measure(node, status, now - attempt.assigned_at, attempt.ahead, now);
    if (!slot) {
        return;
    }
    bool has_ended = edge_route_answered(&slot->route, (int)(link - client->links), status, now);
    /* That one node lacks the model says less than why another, which has it, gave no results. */
    if (status != EDGE_STATUS_NO_MODEL || slot->answer.status == EDGE_STATUS_OK ||
        strcmp(slot->answer.node, link->address->node) == 0) {
        message->answer.tag = slot->answer.tag;
        slot->answer = message->answer;
        slot->details = message->details;
        memcpy(slot->answer.node, link->address->node, sizeof slot->answer.node);
        if (status != EDGE_STATUS_OK && slot->answer.message[0] == 0) {
            strcpy(slot->answer.message, edge_status_name(status));
        }
    }
    if (has_ended) {
        slot->answer.count = MIN(slot->answer.count, slot->request.limit);
        for (uint32_t i = 0; i < slot->answer.count; i++) {
            edge_wire_item(&message->rest, &slot->items[i]);
        }
        edge_slot_end(client, slot, now);
    }
}

static void on_measurements(edge_client *client, struct link *link, struct wire_message *message)
{
    struct reader fields = edge_wire_record(&link->record, message);
    if (fields.failed) {
        return;
    }
    pthread_mutex_lock(&client->lock);
    uint64_t index = client->measurements_added++ % EDGE_CLIENT_MEASUREMENTS_MAX;
    edge_wire_measurements(&fields, &client->measurements[index]);
    if (client->measurements_added - client->measurements_taken > EDGE_CLIENT_MEASUREMENTS_MAX) {
        client->measurements_taken++;
    }
    pthread_mutex_unlock(&client->lock);
}

/* May close the link. */
static void on_message(edge_client *client, struct link *link, struct wire_message *message)
{
    edge_ns now = monotonic_ns();
    if (link->state == LINK_GREETING) {
        if (message->kind == WIRE_WELCOME) {
            on_welcome(client, link, message, now);
        }
    } else if (message->kind == WIRE_ANSWER) {
        on_answer(client, link, message, now);
    } else if (message->kind == WIRE_FEATURES) {
        link->takes_options = message->takes_options;
        link->takes_lists = message->takes_lists;
    } else if (message->kind == WIRE_MEASUREMENTS || message->kind == WIRE_CHANGES) {
        on_measurements(client, link, message);
    } else if (message->kind == WIRE_PONG) {
        edge_route_pong(node_of(client, link), now);
    } else if (message->kind == WIRE_NODES) {
        for (uint32_t i = 0; i < message->peers_count; i++) {
            edge_addresses_add(&client->addresses, message->peers[i], ADDRESS_MEMBER,
                               link->address->endpoint.ip, now);
        }
    } else if (message->kind == WIRE_REVOCATIONS &&
               edge_tls_add_revocations(&client->identity, message->rest.at, message->rest.left)) {
        for (int i = 0; i < ROUTE_NODES; i++) {
            leave_if_revoked(client, &client->links[i]);
        }
    }
    if (link->state == LINK_READY) {
        edge_route_alive(node_of(client, link), now);
    }
}

static void read_messages(edge_client *client, struct link *link)
{
    size_t used = 0;
    while (link->state != LINK_UNUSED) {
        struct wire_message message;
        int size = edge_wire_parse(link->input + used, link->input_size - used, &message);
        if (size == 0) {
            link->input_size -= used;
            memmove(link->input, link->input + used, link->input_size);
            return;
        }
        if (size < 0) {
            fail(client, link, INCOMPATIBLE, "the node sent a malformed message");
            return;
        }
        used += (size_t)size;
        on_message(client, link, &message);
    }
}

void edge_link_receive(edge_client *client, struct link *link)
{
    if (link->state == LINK_CONNECTING) {
        int error = 0;
        getsockopt(link->stream.fd, SOL_SOCKET, SO_ERROR, &error, &(socklen_t){sizeof error});
        if (error != 0 || !edge_tls_begin(&link->stream, &client->identity)) {
            fail_socket(client, link, error ? error : ENOMEM);
            return;
        }
        link->state = LINK_HANDSHAKE;
    }
    int result = 0;
    if (link->state == LINK_HANDSHAKE && (result = edge_tls_handshake(&link->stream)) > 0) {
        link->state = LINK_GREETING;
        leave_if_revoked(client, link);
    }
    for (int i = 0; i < RECORDS_PER_TURN && link->state >= LINK_GREETING; i++) {
        result = edge_tls_read(&link->stream, link->input + link->input_size,
                               sizeof link->input - link->input_size);
        link->has_more_input = result > 0;
        if (result <= 0) {
            break;
        }
        link->input_size += (size_t)result;
        read_messages(client, link);
    }
    if (result < 0) {
        fail_tls(client, link, result);
    }
}

static uint64_t delivered_bytes(const struct link *link)
{
    int queued = 0;
    if (link->delivered < link->stream.sent) {
        ioctl(link->stream.fd, TIOCOUTQ, &queued);
    }
    return MAX(link->delivered, link->stream.sent - MIN(link->stream.sent, (uint64_t)queued));
}

uint64_t edge_link_observe(edge_client *client, struct link *link)
{
    uint64_t before = link->delivered;
    link->delivered = delivered_bytes(link);

    link->backlog = link->stream.sent - link->delivered;
    link->backlog += link->output_end - link->output_at;
    link->backlog += link->image_end - link->image_at;
    for (uint32_t i = 0; i < node_of(client, link)->in_flight; i++) {
        if (!link->attempts[i].is_started) {
            link->backlog += link->attempts[i].slot->request.image_bytes;
        }
    }
    return link->delivered - before;
}

/* Returns the shortest budget of the requests that wait for this node, or NEVER. While it occupies
 * the uplink, they all do. */
static edge_ns shortest_budget(edge_client *client, const struct link *link)
{
    uint32_t node_bit = 1u << (link - client->links);
    edge_ns budget = NEVER;
    for (const struct slot *slot = client->open.first; slot; slot = slot->next) {
        if (slot->route.pending & node_bit || link->backlog >= UPLINK_BUSY_BYTES) {
            budget = MIN(budget, slot->deadline - slot->submitted_at);
        }
    }
    return budget;
}

/* Returns whether the node's kernel has received more of the bytes that precede the ping. Later
 * bytes do not count, since the kernel of a frozen node acknowledges them too. */
static bool upload_advanced(struct link *link)
{
    uint64_t before = link->acknowledged;
    link->acknowledged = MIN(delivered_bytes(link), link->ping_offset);
    return link->acknowledged > before;
}

void edge_link_watch(edge_client *client, struct link *link, edge_ns now, edge_ns *wake)
{
    const char *no_response = "no response: check the node, its address and any firewalls";
    if (link->state != LINK_READY) {
        edge_ns timeout = link->state == LINK_CONNECTING ? CONNECT_TIMEOUT : WELCOME_TIMEOUT;
        if (is_due(link->opened_at + timeout, now, wake)) {
            fail(client, link, UNREACHABLE, no_response);
        }
        return;
    }
    struct route_node *node = node_of(client, link);
    if (node->awaits_pong && link->acknowledged < link->ping_offset) {
        if (upload_advanced(link)) {
            edge_route_alive(node, now);
        }
        *wake = MIN(*wake, now + (node->is_silent ? 100 : 5) * MS); /* no event reports this */
    }
    enum route_action action = edge_route_watch(node, shortest_budget(client, link), now, wake);
    bool lost_a_request =
        node->in_flight > 0 && now > link->attempts[0].assigned_at + 2 * LONGEST_BUDGET;
    if (action == ROUTE_DISCONNECT || lost_a_request) {
        fail(client, link, UNREACHABLE, no_response);
    } else if (action == ROUTE_PING) {
        link->needs_ping = true;
        link->ping_offset = UINT64_MAX;
        upload_advanced(link);
        uint64_t others = client->uplink.backlog - MIN(client->uplink.backlog, link->backlog);
        node->ping_delay = MIN(edge_uplink_time(&client->uplink, others, now), LONGEST_PING_DELAY);
    }
}

static struct attempt *next_to_write(edge_client *client, struct link *link)
{
    for (uint32_t i = 0; i < node_of(client, link)->in_flight; i++) {
        if (!link->attempts[i].is_started) {
            return &link->attempts[i];
        }
    }
    return NULL;
}

static size_t write_header(struct link *link, const struct slot *slot)
{
    edge_ns now = monotonic_ns();
    edge_ns budget = slot->deadline - MIN(now, slot->deadline);
    if (link->takes_options) {
        return edge_wire_request_with_options(link->output, &slot->request, budget, now);
    }
    return edge_wire_request(link->output, &slot->request, budget);
}

/* Puts the next record into link->output. Returns false if there is nothing to write. */
static bool fill_output(edge_client *client, struct link *link)
{
    link->output_at = link->output_end = 0;
    if (link->image_at == link->image_end) {
        if (link->needs_ping) {
            link->needs_ping = false;
            link->ping_offset = link->stream.sent;
            link->output_end = edge_wire_ping(link->output);
            return true;
        }
        struct attempt *next = next_to_write(client, link);
        if (!next) {
            return false;
        }
        const struct slot *slot = next->slot;
        next->is_started = true;
        link->output_end = write_header(link, slot);
        link->buffer = slot->buffer;
        link->image_at = 0;
        link->image_end = slot->request.image_bytes;
        edge_buffer_hold(client, link->buffer, 1);
    }
    size_t size = MIN(link->image_end - link->image_at, sizeof link->output - link->output_end);
    memcpy(link->output + link->output_end,
           client->buffers + link->buffer * client->buffer_bytes + link->image_at, size);
    link->output_end += size;
    link->image_at += size;
    if (link->image_at == link->image_end) {
        edge_buffer_hold(client, link->buffer, -1);
    }
    return true;
}

bool edge_link_send(edge_client *client, struct link *link)
{
    for (int i = 0; i < RECORDS_PER_TURN; i++) {
        if (link->output_at == link->output_end && !fill_output(client, link)) {
            return false;
        }
        int result = edge_tls_write(&link->stream, link->output + link->output_at,
                                    link->output_end - link->output_at);
        if (result < 0) {
            fail_tls(client, link, result);
        }
        if (result <= 0) {
            return result == 0;
        }
        link->output_at += (size_t)result;
    }
    return true;
}

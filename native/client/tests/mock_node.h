/* mock_node.h - tls.h as plain TCP, and a node on loopback that the test drives step by step. */
#ifndef EDGE_MOCK_NODE_H
#define EDGE_MOCK_NODE_H

#include "../../tests/check.h"
#include "../src/tls.h"
#include "../src/wire.h"

#include <netinet/in.h>
#include <poll.h>
#include <sys/socket.h>

const char *edge_tls_load(struct tls_identity *identity, const struct bundle *bundle)
{
    (void)bundle;
    strcpy(identity->role, "client");
    return NULL;
}

void edge_tls_unload(struct tls_identity *identity)
{
    (void)identity;
}

/* A node's serial is its port, and a revocation list is one serial. */
bool edge_tls_add_revocations(struct tls_identity *identity, const uint8_t *list, size_t size)
{
    edge_tls_revoke(identity, edge_tls_serial(list, size));
    return true;
}

bool edge_tls_begin(struct tls_stream *stream, struct tls_identity *identity)
{
    (void)identity;
    struct sockaddr_in peer = {0};
    getpeername(stream->fd, (struct sockaddr *)&peer, &(socklen_t){sizeof peer});
    stream->peer = edge_tls_serial((uint8_t *)&peer.sin_port, 2);
    return true;
}

void edge_tls_end(struct tls_stream *stream)
{
    (void)stream;
}

int edge_tls_handshake(struct tls_stream *stream)
{
    stream->is_blocked = false;
    return 1;
}

int edge_tls_read(struct tls_stream *stream, uint8_t *to, size_t size)
{
    return edge_tls_socket_receive(stream, to, size);
}

int edge_tls_write(struct tls_stream *stream, const uint8_t *data, size_t size)
{
    return edge_tls_socket_send(stream, data, size);
}

struct mock {
    int listener, fd;
    uint16_t port; /* in network byte order */
    char seed[32];
    uint8_t id[8]; /* of the last request */
    const uint8_t *image, *options;
    size_t image_bytes, options_bytes;
};

static struct mock mock_listen(void)
{
    struct mock mock = {.listener = socket(AF_INET, SOCK_STREAM, 0), .fd = -1};
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}};
    setsockopt(mock.listener, SOL_SOCKET, SO_RCVBUF, &(int){128 << 10}, sizeof(int));
    CHECK(bind(mock.listener, (struct sockaddr *)&address, sizeof address) == 0);
    CHECK(listen(mock.listener, 8) == 0);
    getsockname(mock.listener, (struct sockaddr *)&address, &(socklen_t){sizeof address});
    mock.port = address.sin_port;
    snprintf(mock.seed, sizeof mock.seed, "127.0.0.1:%u", ntohs(mock.port));
    return mock;
}

static void mock_send(struct mock *mock, uint8_t kind, const void *fields, uint8_t size)
{
    uint8_t message[260] = {0, 0, 0, (uint8_t)(size + 1), kind};
    memcpy(message + 5, fields, size);
    send(mock->fd, message, size + 5u, MSG_NOSIGNAL);
}

/* Accepts the next connection as the node `name` of release 0.4, which takes images of up to 8 MiB.
 */
static void mock_welcome(struct mock *mock, char name)
{
    close(mock->fd);
    CHECK((mock->fd = accept(mock->listener, NULL, NULL)) >= 0);
    mock_send(mock, WIRE_WELCOME, (uint8_t[]){0, 1, 0, 32, 0, 0x80, 0, 0, 1, (uint8_t)name}, 10);
}

/* Answers pings until a request begins, and leaves it unread. False if the connection ends. */
static bool mock_await_request(struct mock *mock)
{
    uint8_t header[5];
    while (recv(mock->fd, header, sizeof header, MSG_PEEK | MSG_WAITALL) == sizeof header) {
        if (header[4] == WIRE_REQUEST || header[4] == WIRE_REQUEST_WITH_OPTIONS) {
            return true;
        }
        CHECK(memcmp(header, (uint8_t[]){0, 0, 0, 1, WIRE_PING}, sizeof header) == 0);
        CHECK(recv(mock->fd, header, sizeof header, 0) == sizeof header);
        mock_send(mock, WIRE_PONG, "", 0);
    }
    return false;
}

/* Answers pings until a request has arrived. Returns false if the connection ends first. */
static bool mock_read(struct mock *mock)
{
    static uint8_t body[9 << 20];
    uint32_t size;
    if (!mock_await_request(mock) || recv(mock->fd, &size, 4, MSG_WAITALL) != 4) {
        return false;
    }
    size = ntohl(size);
    CHECK(size <= sizeof body && recv(mock->fd, body, size, MSG_WAITALL) == (ssize_t)size);
    const uint8_t *fields = body + 1;
    if (body[0] == WIRE_REQUEST_WITH_OPTIONS) {
        mock->options = body + 3;
        mock->options_bytes = (size_t)(body[1] << 8 | body[2]);
        fields = mock->options + mock->options_bytes;
    }
    memcpy(mock->id, fields, 8);
    mock->image = fields + 26 + fields[25];
    mock->image_bytes = (size_t)(body + size - mock->image);
    return true;
}

/* Answers the last request: with the message "m", and one item labelled "x". */
static void mock_answer(struct mock *mock, uint8_t status)
{
    uint8_t fields[43] = {[8] = status, [12] = 7, 1, 'm', 0, 1, 0, 1, [41] = 1, 'x'};
    memcpy(fields, mock->id, 8);
    mock_send(mock, WIRE_ANSWER, fields, sizeof fields);
}

/* Sends a record without values. */
static void mock_measurements(struct mock *mock, uint8_t sequence)
{
    mock_send(mock, WIRE_MEASUREMENTS, (uint8_t[28]){[7] = sequence}, 28);
}

static void mock_close(struct mock *mock)
{
    close(mock->fd);
    close(mock->listener);
}

#endif

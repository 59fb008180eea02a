/* tls.h - mutual TLS 1.3 on a non-blocking socket. tls_openssl.c or tls_mbedtls.c implements the
 * library's part, and tls.c the part that they share. No function checks a date.
 *
 * Both prefer ChaCha20, which is several times faster than AES on a CPU without AES instructions.
 */
#ifndef EDGE_CLIENT_TLS_H
#define EDGE_CLIENT_TLS_H

#include "bundle.h"

#define TLS_REVOKED_MAX 4096 /* three times what the largest list from a node holds */

struct serial {
    uint8_t bytes[20]; /* big-endian */
};

struct tls_identity {
    struct tls_context *context;
    char role[16], cluster[17]; /* OU and O of the client's certificate */
    uint64_t revoked_count;     /* beyond the maximum, a serial replaces the oldest */
    struct serial revoked[TLS_REVOKED_MAX];
};

/* Must not move while it has a session. */
struct tls_stream {
    struct tls_session *session;
    int fd;
    int error;          /* errno of a failed send() or recv() */
    bool is_blocked;    /* the last send() would have blocked */
    uint64_t sent;      /* bytes written to the socket */
    struct serial peer; /* after the handshake */
};

enum tls_error {
    TLS_CLOSED = -1,
    TLS_PROTOCOL = -2,
    TLS_OTHER_CLUSTER = -3, /* the peer's certificate is not from our CA */
    TLS_NOT_A_NODE = -4,
    TLS_REJECTED = -5, /* the peer sent an alert */
    TLS_REVOKED = -6   /* the peer sent the alert that our certificate is revoked */
};

/* Returns NULL, or the name of the part of the bundle that is unusable. Unload in either case. */
const char *edge_tls_load(struct tls_identity *identity, const struct bundle *bundle);
void edge_tls_unload(struct tls_identity *identity);

/* Adds the serials of a revocation list (DER). Returns false unless the CA signed it. */
bool edge_tls_add_revocations(struct tls_identity *identity, const uint8_t *list, size_t size);

/* Begins a session on stream->fd; false without memory. End it in either case. */
bool edge_tls_begin(struct tls_stream *stream, struct tls_identity *identity);
void edge_tls_end(struct tls_stream *stream);

/* These return a positive number (of bytes) on success, 0 if they would block, or an enum
 * tls_error. A write that would block must be repeated with the same arguments. The handshake
 * verifies the chain and the role, but leaves revocation to the caller. */
int edge_tls_handshake(struct tls_stream *stream);
int edge_tls_read(struct tls_stream *stream, uint8_t *to, size_t size);
int edge_tls_write(struct tls_stream *stream, const uint8_t *data, size_t size);

/* Serialises the use of the TLS library, and makes fork() wait for the end of a use: a child could
 * never take a lock that was held at that moment, in the library or here. */
void edge_tls_lock(void);
void edge_tls_unlock(void);

/* In tls.c. The socket functions return bytes, 0 if they would block, or TLS_CLOSED. */
struct serial edge_tls_serial(const uint8_t *bytes, size_t size);
void edge_tls_revoke(struct tls_identity *identity, struct serial serial);
bool edge_tls_is_revoked(const struct tls_identity *identity, struct serial serial);
int edge_tls_alert_error(int alert);
int edge_tls_socket_send(struct tls_stream *stream, const void *data, size_t size);
int edge_tls_socket_receive(struct tls_stream *stream, void *to, size_t size);

#endif

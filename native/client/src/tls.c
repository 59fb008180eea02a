#include "tls.h"

#include <errno.h>
#include <pthread.h>
#include <sys/socket.h>

static pthread_mutex_t library_lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_once_t fork_handlers_once = PTHREAD_ONCE_INIT;

static void lock_library(void)
{
    pthread_mutex_lock(&library_lock);
}

static void register_fork_handlers(void)
{
    pthread_atfork(lock_library, edge_tls_unlock, edge_tls_unlock);
}

void edge_tls_lock(void)
{
    pthread_once(&fork_handlers_once, register_fork_handlers);
    lock_library();
}

void edge_tls_unlock(void)
{
    pthread_mutex_unlock(&library_lock);
}

struct serial edge_tls_serial(const uint8_t *bytes, size_t size)
{
    struct serial serial = {{0}};
    size_t used = MIN(size, sizeof serial.bytes);
    memcpy(serial.bytes + sizeof serial.bytes - used, bytes + size - used, used);
    return serial;
}

bool edge_tls_is_revoked(const struct tls_identity *identity, struct serial serial)
{
    for (size_t i = 0; i < MIN(identity->revoked_count, TLS_REVOKED_MAX); i++) {
        if (memcmp(&identity->revoked[i], &serial, sizeof serial) == 0) {
            return true;
        }
    }
    return false;
}

void edge_tls_revoke(struct tls_identity *identity, struct serial serial)
{
    if (!edge_tls_is_revoked(identity, serial)) {
        identity->revoked[identity->revoked_count++ % TLS_REVOKED_MAX] = serial;
    }
}

int edge_tls_alert_error(int alert)
{
    enum { HANDSHAKE_FAILURE = 40, CERTIFICATE_REVOKED = 44, PROTOCOL_VERSION = 70 };
    if (alert == HANDSHAKE_FAILURE || alert == PROTOCOL_VERSION) {
        return TLS_PROTOCOL;
    }
    return alert == CERTIFICATE_REVOKED ? TLS_REVOKED : TLS_REJECTED;
}

static int socket_result(struct tls_stream *stream, ssize_t result)
{
    if (result < 0 && (errno == EAGAIN || errno == EINTR)) {
        return 0;
    }
    if (result < 0) {
        stream->error = errno;
    }
    return result > 0 ? (int)result : TLS_CLOSED;
}

int edge_tls_socket_send(struct tls_stream *stream, const void *data, size_t size)
{
    int result = socket_result(stream, send(stream->fd, data, size, MSG_NOSIGNAL));
    if (stream->error == EPIPE || stream->error == ECONNRESET) {
        result = (int)size; /* reading reports this, after any alert that explains it */
    }
    stream->is_blocked = result == 0;
    stream->sent += (uint64_t)MAX(result, 0);
    return result;
}

int edge_tls_socket_receive(struct tls_stream *stream, void *to, size_t size)
{
    return socket_result(stream, recv(stream->fd, to, size, 0));
}

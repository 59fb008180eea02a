/* tls_mbedtls.c - tls.h with Mbed TLS 3.6 or 4. PSA's key store and random generator are global,
 * and most builds do not lock them. */
#include "tls.h"

#include <mbedtls/net_sockets.h>
#include <mbedtls/oid.h>
#include <mbedtls/psa_util.h>
#include <mbedtls/ssl.h>
#include <stdlib.h>

#define DATE_FLAGS                                                                                 \
    (MBEDTLS_X509_BADCERT_EXPIRED | MBEDTLS_X509_BADCERT_FUTURE | MBEDTLS_X509_BADCRL_EXPIRED |    \
     MBEDTLS_X509_BADCRL_FUTURE)

struct tls_context {
    mbedtls_ssl_config config;
    mbedtls_x509_crt certificate, authority;
    mbedtls_pk_context key;
};

struct tls_session {
    mbedtls_ssl_context ssl;
};

static const int ciphersuites[] = {MBEDTLS_TLS1_3_CHACHA20_POLY1305_SHA256,
                                   MBEDTLS_TLS1_3_AES_128_GCM_SHA256,
                                   MBEDTLS_TLS1_3_AES_256_GCM_SHA384, 0};

static int socket_send(void *stream, const unsigned char *data, size_t size)
{
    int result = edge_tls_socket_send(stream, data, size);
    return result < 0 ? MBEDTLS_ERR_NET_CONN_RESET : result ? result : MBEDTLS_ERR_SSL_WANT_WRITE;
}

static int socket_receive(void *stream, unsigned char *to, size_t size)
{
    int result = edge_tls_socket_receive(stream, to, size);
    return result < 0 ? MBEDTLS_ERR_NET_CONN_RESET : result ? result : MBEDTLS_ERR_SSL_WANT_READ;
}

static int ignore_dates(void *unused, mbedtls_x509_crt *certificate, int depth, uint32_t *flags)
{
    (void)unused, (void)certificate, (void)depth;
    *flags &= ~(uint32_t)DATE_FLAGS;
    return 0;
}

/* Leaves `to` unchanged if the field is absent or too long. */
static void subject_field(const mbedtls_x509_crt *certificate, const char *oid, char *to,
                          size_t capacity)
{
    const mbedtls_x509_name *field =
        mbedtls_asn1_find_named_data(&certificate->subject, oid, strlen(oid));
    if (field && field->val.len < capacity) {
        memcpy(to, field->val.p, field->val.len);
    }
}

/* Checks the CA's signature on our certificate and, unless it is NULL, on `list`. Mbed TLS checks a
 * list only along with a certificate, and skips a list that names another issuer. */
static bool is_signed(struct tls_context *context, mbedtls_x509_crl *list)
{
    const mbedtls_x509_buf *issuer = &context->authority.subject_raw;
    if (list && (list->issuer_raw.len != issuer->len ||
                 memcmp(list->issuer_raw.p, issuer->p, issuer->len) != 0)) {
        return false;
    }
    uint32_t flags = UINT32_MAX;
    (void)mbedtls_x509_crt_verify(&context->certificate, &context->authority, list, NULL, &flags,
                                  NULL, NULL);
    return (flags & ~(uint32_t)(DATE_FLAGS | MBEDTLS_X509_BADCERT_REVOKED)) == 0;
}

static bool add_list(struct tls_identity *identity, const uint8_t *data, size_t size, bool is_pem)
{
    mbedtls_x509_crl list;
    mbedtls_x509_crl_init(&list);
    int error = (is_pem ? mbedtls_x509_crl_parse : mbedtls_x509_crl_parse_der)(&list, data, size);
    bool is_valid = error == 0 && is_signed(identity->context, &list);
    for (mbedtls_x509_crl_entry *entry = &list.entry; is_valid && entry && entry->serial.len;
         entry = entry->next) {
        edge_tls_revoke(identity, edge_tls_serial(entry->serial.p, entry->serial.len));
    }
    mbedtls_x509_crl_free(&list);
    return is_valid;
}

bool edge_tls_add_revocations(struct tls_identity *identity, const uint8_t *list, size_t size)
{
    edge_tls_lock();
    bool is_valid = add_list(identity, list, size, false);
    edge_tls_unlock();
    return is_valid;
}

/* Mbed TLS takes PEM with its terminator. */
#define PEM(text) (const uint8_t *)(text), strlen(text) + 1

/* Returns whether `pem` holds the key of the context's certificate. */
static bool load_key(struct tls_context *context, const char *pem)
{
    mbedtls_pk_context *key = &context->key;
#if MBEDTLS_VERSION_MAJOR >= 4 /* which always uses PSA's random generator */
    return mbedtls_pk_parse_key(key, PEM(pem), NULL, 0) == 0 &&
           mbedtls_pk_check_pair(&context->certificate.pk, key) == 0;
#else
    mbedtls_ssl_conf_rng(&context->config, mbedtls_psa_get_random, NULL);
    return mbedtls_pk_parse_key(key, PEM(pem), NULL, 0, mbedtls_psa_get_random, NULL) == 0 &&
           mbedtls_pk_check_pair(&context->certificate.pk, key, mbedtls_psa_get_random, NULL) == 0;
#endif
}

static const char *load(struct tls_identity *identity, const struct bundle *bundle)
{
    struct tls_context *context = identity->context;
    mbedtls_ssl_config *config = &context->config;
    mbedtls_x509_crt *certificate = &context->certificate;
    mbedtls_ssl_config_init(config);
    mbedtls_x509_crt_init(certificate);
    mbedtls_x509_crt_init(&context->authority);
    mbedtls_pk_init(&context->key);
    if (psa_crypto_init() != PSA_SUCCESS ||
        mbedtls_ssl_config_defaults(config, MBEDTLS_SSL_IS_CLIENT, MBEDTLS_SSL_TRANSPORT_STREAM,
                                    MBEDTLS_SSL_PRESET_DEFAULT) != 0) {
        return "TLS configuration";
    }
    if (mbedtls_x509_crt_parse(&context->authority, PEM(bundle->authority)) != 0) {
        return "CA certificate";
    }
    if (mbedtls_x509_crt_parse(certificate, PEM(bundle->certificate)) != 0 ||
        !is_signed(context, NULL)) {
        return "certificate";
    }
    if (!load_key(context, bundle->key) ||
        mbedtls_ssl_conf_own_cert(config, certificate, &context->key) != 0) {
        return "key";
    }
    mbedtls_ssl_conf_ciphersuites(config, ciphersuites);
    mbedtls_ssl_conf_min_tls_version(config, MBEDTLS_SSL_VERSION_TLS1_3);
    mbedtls_ssl_conf_authmode(config, MBEDTLS_SSL_VERIFY_REQUIRED);
    mbedtls_ssl_conf_ca_chain(config, &context->authority, NULL);
    mbedtls_ssl_conf_verify(config, ignore_dates, NULL);
    subject_field(certificate, MBEDTLS_OID_AT_ORG_UNIT, identity->role, sizeof identity->role);
    subject_field(certificate, MBEDTLS_OID_AT_ORGANIZATION, identity->cluster,
                  sizeof identity->cluster);
    return add_list(identity, PEM(bundle->revocations), true) ? NULL : "revocation list";
}

const char *edge_tls_load(struct tls_identity *identity, const struct bundle *bundle)
{
    identity->context = calloc(1, sizeof *identity->context);
    edge_tls_lock();
    const char *unusable = identity->context ? load(identity, bundle) : "TLS configuration";
    edge_tls_unlock();
    return unusable;
}

/* PSA stays initialised, since the rest of the process may use it. */
void edge_tls_unload(struct tls_identity *identity)
{
    if (identity->context) {
        edge_tls_lock();
        mbedtls_ssl_config_free(&identity->context->config);
        mbedtls_x509_crt_free(&identity->context->certificate);
        mbedtls_x509_crt_free(&identity->context->authority);
        mbedtls_pk_free(&identity->context->key);
        edge_tls_unlock();
        free(identity->context);
    }
}

bool edge_tls_begin(struct tls_stream *stream, struct tls_identity *identity)
{
    stream->session = calloc(1, sizeof *stream->session);
    if (!stream->session) {
        return false;
    }
    mbedtls_ssl_context *ssl = &stream->session->ssl;
    edge_tls_lock();
    mbedtls_ssl_init(ssl);
    mbedtls_ssl_set_bio(ssl, stream, socket_send, socket_receive, NULL);
    /* Any node of the cluster will do, so there is no host name to verify. */
    bool is_ready = mbedtls_ssl_setup(ssl, &identity->context->config) == 0 &&
                    mbedtls_ssl_set_hostname(ssl, NULL) == 0;
    edge_tls_unlock();
    return is_ready;
}

void edge_tls_end(struct tls_stream *stream)
{
    if (stream->session) {
        edge_tls_lock();
        mbedtls_ssl_free(&stream->session->ssl);
        edge_tls_unlock();
        free(stream->session);
        stream->session = NULL;
    }
}

static int translate(const struct tls_stream *stream, int result)
{
    switch (result) {
    case MBEDTLS_ERR_SSL_WANT_READ:
    case MBEDTLS_ERR_SSL_WANT_WRITE:
    case MBEDTLS_ERR_SSL_RECEIVED_NEW_SESSION_TICKET:
        return 0;
    case MBEDTLS_ERR_NET_CONN_RESET:
    case MBEDTLS_ERR_SSL_PEER_CLOSE_NOTIFY:
        return TLS_CLOSED;
    case MBEDTLS_ERR_X509_CERT_VERIFY_FAILED:
        return TLS_OTHER_CLUSTER;
    case MBEDTLS_ERR_SSL_FATAL_ALERT_MESSAGE: /* before 4.1, the alert has no accessor */
        return edge_tls_alert_error(stream->session->ssl.MBEDTLS_PRIVATE(in_msg)[1]);
    default:
        return result < 0 ? TLS_PROTOCOL : result;
    }
}

int edge_tls_handshake(struct tls_stream *stream)
{
    edge_tls_lock();
    int result = mbedtls_ssl_handshake(&stream->session->ssl);
    edge_tls_unlock();
    if (result != 0) {
        return translate(stream, result);
    }
    char role[8] = "";
    const mbedtls_x509_crt *peer = mbedtls_ssl_get_peer_cert(&stream->session->ssl);
    if (peer) {
        subject_field(peer, MBEDTLS_OID_AT_ORG_UNIT, role, sizeof role);
        stream->peer = edge_tls_serial(peer->serial.p, peer->serial.len);
    }
    return strcmp(role, "node") == 0 ? 1 : TLS_NOT_A_NODE;
}

int edge_tls_read(struct tls_stream *stream, uint8_t *to, size_t size)
{
    edge_tls_lock();
    int result = mbedtls_ssl_read(&stream->session->ssl, to, size);
    edge_tls_unlock();
    return translate(stream, result);
}

int edge_tls_write(struct tls_stream *stream, const uint8_t *data, size_t size)
{
    edge_tls_lock();
    int result = mbedtls_ssl_write(&stream->session->ssl, data, size);
    edge_tls_unlock();
    return translate(stream, result);
}

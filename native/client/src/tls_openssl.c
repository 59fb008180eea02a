/* tls_openssl.c - tls.h with OpenSSL. */
#include "tls.h"

#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/ssl.h>
#include <stdlib.h>

#define CIPHERSUITES "TLS_CHACHA20_POLY1305_SHA256:TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384"

struct tls_context {
    SSL_CTX *ssl;
    X509 *authority;
    BIO_METHOD *socket; /* OpenSSL's own socket BIO raises SIGPIPE */
};

static int bio_write(BIO *bio, const char *data, int size)
{
    int result = edge_tls_socket_send(BIO_get_data(bio), data, (size_t)size);
    BIO_clear_retry_flags(bio);
    if (result == 0) {
        BIO_set_retry_write(bio);
    }
    return result > 0 ? result : -1;
}

static int bio_read(BIO *bio, char *to, int size)
{
    int result = edge_tls_socket_receive(BIO_get_data(bio), to, (size_t)size);
    BIO_clear_retry_flags(bio);
    if (result == 0) {
        BIO_set_retry_read(bio);
    }
    return result > 0 ? result : -1;
}

static long bio_control(BIO *bio, int command, long number, void *pointer)
{
    (void)bio, (void)number, (void)pointer;
    return command == BIO_CTRL_FLUSH;
}

static struct serial serial_of(const ASN1_INTEGER *number)
{
    return edge_tls_serial(ASN1_STRING_get0_data(number), (size_t)ASN1_STRING_length(number));
}

/* Leaves `to` unchanged if the field is absent or too long. */
static void subject_field(X509 *certificate, int field, char *to, size_t capacity)
{
    /* The name is const in OpenSSL 4, and must not be in 1.1.1. */
    int index = X509_NAME_get_index_by_NID(X509_get_subject_name(certificate), field, -1);
    const X509_NAME_ENTRY *entry = X509_NAME_get_entry(X509_get_subject_name(certificate), index);
    const ASN1_STRING *value = entry ? X509_NAME_ENTRY_get_data(entry) : NULL;
    if (value && (size_t)ASN1_STRING_length(value) < capacity) {
        memcpy(to, ASN1_STRING_get0_data(value), (size_t)ASN1_STRING_length(value));
    }
}

/* Frees `list`. */
static bool add_list(struct tls_identity *identity, X509_CRL *list)
{
    bool is_signed =
        list && X509_CRL_verify(list, X509_get0_pubkey(identity->context->authority)) == 1;
    for (int i = 0; is_signed && i < sk_X509_REVOKED_num(X509_CRL_get_REVOKED(list)); i++) {
        X509_REVOKED *entry = sk_X509_REVOKED_value(X509_CRL_get_REVOKED(list), i);
        edge_tls_revoke(identity, serial_of(X509_REVOKED_get0_serialNumber(entry)));
    }
    X509_CRL_free(list);
    ERR_clear_error();
    return is_signed;
}

bool edge_tls_add_revocations(struct tls_identity *identity, const uint8_t *list, size_t size)
{
    edge_tls_lock();
    bool is_valid = add_list(identity, d2i_X509_CRL(NULL, &list, (long)size));
    edge_tls_unlock();
    return is_valid;
}

static bool configure(struct tls_context *context)
{
    context->ssl = SSL_CTX_new(TLS_client_method());
    context->socket = BIO_meth_new(BIO_TYPE_SOURCE_SINK, "edgesdk");
    if (!context->ssl || !context->socket) {
        return false;
    }
    BIO_meth_set_write(context->socket, bio_write);
    BIO_meth_set_read(context->socket, bio_read);
    BIO_meth_set_ctrl(context->socket, bio_control);
    SSL_CTX_set_verify(context->ssl, SSL_VERIFY_PEER, NULL);
    SSL_CTX_set_ciphersuites(context->ssl, CIPHERSUITES); /* if it fails, the defaults remain */
    /* The node has its own copy of the CA certificate, which may be newer than ours. */
    SSL_CTX_set_mode(context->ssl, SSL_MODE_NO_AUTO_CHAIN);
    X509_VERIFY_PARAM_set_flags(SSL_CTX_get0_param(context->ssl), X509_V_FLAG_NO_CHECK_TIME);
    return SSL_CTX_set_min_proto_version(context->ssl, TLS1_3_VERSION) == 1;
}

static const char *load(struct tls_identity *identity, const struct bundle *bundle)
{
    struct tls_context *context = identity->context = calloc(1, sizeof *context);
    if (!context || !configure(context)) {
        return "TLS configuration";
    }
    BIO *parts[] = {BIO_new_mem_buf(bundle->certificate, -1), BIO_new_mem_buf(bundle->key, -1),
                    BIO_new_mem_buf(bundle->authority, -1),
                    BIO_new_mem_buf(bundle->revocations, -1)};
    char password[] = ""; /* or OpenSSL would prompt for one */
    X509 *certificate = PEM_read_bio_X509(parts[0], NULL, NULL, password);
    EVP_PKEY *key = PEM_read_bio_PrivateKey(parts[1], NULL, NULL, password);
    X509 *authority = context->authority = PEM_read_bio_X509(parts[2], NULL, NULL, password);
    const char *unusable = NULL;
    if (!authority || !X509_STORE_add_cert(SSL_CTX_get_cert_store(context->ssl), authority)) {
        unusable = "CA certificate";
    } else if (!certificate || X509_verify(certificate, X509_get0_pubkey(authority)) != 1 ||
               SSL_CTX_use_certificate(context->ssl, certificate) != 1) {
        unusable = "certificate";
    } else if (!key || SSL_CTX_use_PrivateKey(context->ssl, key) != 1 ||
               SSL_CTX_check_private_key(context->ssl) != 1) {
        unusable = "key";
    } else if (!add_list(identity, PEM_read_bio_X509_CRL(parts[3], NULL, NULL, password))) {
        unusable = "revocation list";
    } else {
        subject_field(certificate, NID_organizationalUnitName, identity->role,
                      sizeof identity->role);
        subject_field(certificate, NID_organizationName, identity->cluster,
                      sizeof identity->cluster);
    }
    X509_free(certificate);
    EVP_PKEY_free(key);
    for (int i = 0; i < 4; i++) {
        BIO_free(parts[i]);
    }
    ERR_clear_error();
    return unusable;
}

const char *edge_tls_load(struct tls_identity *identity, const struct bundle *bundle)
{
    edge_tls_lock();
    const char *unusable = load(identity, bundle);
    edge_tls_unlock();
    return unusable;
}

void edge_tls_unload(struct tls_identity *identity)
{
    if (identity->context) {
        edge_tls_lock();
        SSL_CTX_free(identity->context->ssl);
        X509_free(identity->context->authority);
        BIO_meth_free(identity->context->socket);
        edge_tls_unlock();
        free(identity->context);
    }
}

bool edge_tls_begin(struct tls_stream *stream, struct tls_identity *identity)
{
    edge_tls_lock();
    SSL *ssl = SSL_new(identity->context->ssl);
    BIO *bio = ssl ? BIO_new(identity->context->socket) : NULL;
    stream->session = (struct tls_session *)ssl;
    if (bio) {
        BIO_set_data(bio, stream);
        BIO_set_init(bio, 1);
        SSL_set_bio(ssl, bio, bio);
    }
    edge_tls_unlock();
    return bio != NULL;
}

void edge_tls_end(struct tls_stream *stream)
{
    edge_tls_lock();
    SSL_free((SSL *)stream->session);
    stream->session = NULL;
    ERR_clear_error();
    edge_tls_unlock();
}

static int translate(SSL *ssl, int result)
{
    int error = SSL_get_error(ssl, result), reason = ERR_GET_REASON(ERR_peek_error());
    ERR_clear_error();
    if (error == SSL_ERROR_NONE || error == SSL_ERROR_WANT_READ || error == SSL_ERROR_WANT_WRITE) {
        return MAX(result, 0);
    }
    if (error != SSL_ERROR_SSL) {
        return TLS_CLOSED;
    }
    if (SSL_get_verify_result(ssl) != X509_V_OK) {
        return TLS_OTHER_CLUSTER;
    }
    int alert = reason - SSL_AD_REASON_OFFSET;
    return alert > 0 && alert < 256 ? edge_tls_alert_error(alert) : TLS_PROTOCOL;
}

static int handshake(struct tls_stream *stream)
{
    SSL *ssl = (SSL *)stream->session;
    int result = translate(ssl, SSL_connect(ssl));
    if (result <= 0) {
        return result;
    }
    char role[8] = "";
    X509 *peer = SSL_get_peer_certificate(ssl);
    if (peer) {
        subject_field(peer, NID_organizationalUnitName, role, sizeof role);
        stream->peer = serial_of(X509_get0_serialNumber(peer));
        X509_free(peer);
    }
    return strcmp(role, "node") == 0 ? 1 : TLS_NOT_A_NODE;
}

int edge_tls_handshake(struct tls_stream *stream)
{
    edge_tls_lock();
    int result = handshake(stream);
    edge_tls_unlock();
    return result;
}

int edge_tls_read(struct tls_stream *stream, uint8_t *to, size_t size)
{
    SSL *ssl = (SSL *)stream->session;
    edge_tls_lock();
    int result = translate(ssl, SSL_read(ssl, to, (int)size));
    edge_tls_unlock();
    return result;
}

int edge_tls_write(struct tls_stream *stream, const uint8_t *data, size_t size)
{
    SSL *ssl = (SSL *)stream->session;
    edge_tls_lock();
    int result = translate(ssl, SSL_write(ssl, data, (int)size));
    edge_tls_unlock();
    return result;
}

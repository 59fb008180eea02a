/* Bundles, and the TLS library against a real peer: client_tls_test PKI_FOLDER TLS_PEER.py */
#include "../../tests/check.h"
#include "../src/tls.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <spawn.h>
#include <stdatomic.h>
#include <sys/socket.h>
#include <sys/wait.h>

static char *peer_script;

static size_t read_file(const char *path, char to[8192])
{
    FILE *file = fopen(path, "rb");
    CHECK(file);
    size_t size = fread(to, 1, 8191, file);
    to[size] = 0;
    fclose(file);
    return size;
}

static void check_open(const char *bundle, const char *seed, int expected, const char *phrase)
{
    char message[EDGE_CLIENT_MESSAGE_BYTES];
    edge_client *client;
    edge_client_config config = {
        .bundle = bundle, .seeds = &seed, .seeds_count = 1, .no_discovery = 1, .error = message};
    CHECK_EQ(edge_client_open(&client, &config), expected);
    CHECK(client == NULL && strstr(message, phrase));
}

/* The seed is invalid in every case, so that no client starts. */
static void test_bundles(void)
{
    check_open("client.bundle", "", -EINVAL, "the seed");
    check_open("missing.bundle", "", -ENOENT, "missing.bundle");
    check_open(".", "", -EISDIR, "cannot read");
    check_open("/dev/zero", "", -EBADMSG, "no certificate");
    check_open("truncated.bundle", "", -EBADMSG, "not a complete bundle");
    check_open("garbled.bundle", "", -EBADMSG, "its certificate");
    check_open("wrong-key.bundle", "", -EBADMSG, "its key");
    check_open("wrong-authority.bundle", "", -EBADMSG, "its certificate");
    check_open("wrong-list.bundle", "", -EBADMSG, "its revocation list");
    check_open("node.bundle", "", -EKEYREJECTED, "role: node");
}

static struct tls_identity *load(void)
{
    char text[8192];
    struct bundle bundle;
    struct tls_identity *identity = calloc(1, sizeof *identity);
    read_file("client.bundle", text);
    CHECK(!edge_bundle_split(text, &bundle) && !edge_tls_load(identity, &bundle));
    CHECK(strcmp(identity->cluster, "0123456789abcdef") == 0);
    return identity;
}

/* Returns 1 after an echo, or the first error. */
static int exchange(struct tls_identity *identity, char *name, char *trust, char *version,
                    struct serial *peer)
{
    int fds[2], result;
    CHECK(socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, fds) == 0);
    pid_t child;
    posix_spawn_file_actions_t actions;
    posix_spawn_file_actions_init(&actions);
    posix_spawn_file_actions_adddup2(&actions, fds[1], 0);
    char *arguments[] = {"python3", "-S", peer_script, name, trust, version, NULL};
    CHECK_EQ(posix_spawnp(&child, "python3", &actions, NULL, arguments, environ), 0);
    posix_spawn_file_actions_destroy(&actions);
    close(fds[1]);
    fcntl(fds[0], F_SETFL, O_NONBLOCK);
    struct tls_stream stream = {.fd = fds[0]};
    struct pollfd input = {.fd = fds[0], .events = POLLIN};
    CHECK(edge_tls_begin(&stream, identity));
    while ((result = edge_tls_handshake(&stream)) == 0) {
        poll(&input, 1, 10);
    }
    if (result > 0) {
        uint8_t byte = 42;
        CHECK_EQ(edge_tls_write(&stream, &byte, 1), 1);
        byte = 0;
        while ((result = edge_tls_read(&stream, &byte, 1)) == 0) {
            poll(&input, 1, 10);
        }
        CHECK(result < 0 || byte == 42);
    }
    *peer = stream.peer;
    edge_tls_end(&stream);
    close(fds[0]);
    CHECK(waitpid(child, NULL, 0) == child);
    return result;
}

static void *test_verification(void *unused)
{
    struct serial peer;
    struct tls_identity *identity = load();
    CHECK_EQ(exchange(identity, "expired", "accepts", "TLSv1_3", &peer), 1);
    CHECK_EQ(exchange(identity, "other-node", "accepts", "TLSv1_3", &peer), TLS_OTHER_CLUSTER);
    CHECK_EQ(exchange(identity, "operator", "accepts", "TLSv1_3", &peer), TLS_NOT_A_NODE);
    CHECK_EQ(exchange(identity, "client", "accepts", "TLSv1_3", &peer), TLS_NOT_A_NODE);
    CHECK_EQ(exchange(identity, "ours-node", "accepts", "TLSv1_2", &peer), TLS_PROTOCOL);
    edge_tls_unload(identity);
    free(identity);
    return unused;
}

static void test_revocation(void)
{
    char list[8192];
    struct serial revoked, valid;
    struct tls_identity *identity = load();
    CHECK_EQ(exchange(identity, "ours-node", "revokes", "TLSv1_3", &revoked), TLS_REVOKED);
    CHECK_EQ(exchange(identity, "ours-node", "foreign", "TLSv1_3", &revoked), TLS_REJECTED);
    CHECK_EQ(exchange(identity, "future", "accepts", "TLSv1_3", &valid), 1);
    size_t size = read_file("other.der", list);
    CHECK(!edge_tls_add_revocations(identity, (uint8_t *)list, size));
    size = read_file("revoked.der", list);
    CHECK(!edge_tls_add_revocations(identity, (uint8_t *)list, 0));
    CHECK(!edge_tls_add_revocations(identity, (uint8_t *)list, size - 1));
    list[size - 1] ^= 1;
    CHECK(!edge_tls_add_revocations(identity, (uint8_t *)list, size));
    CHECK(!edge_tls_is_revoked(identity, revoked));
    list[size - 1] ^= 1;
    for (int i = 0; i < 2; i++) {
        CHECK(edge_tls_add_revocations(identity, (uint8_t *)list, size));
        CHECK_EQ(identity->revoked_count, 2);
    }
    CHECK(edge_tls_is_revoked(identity, revoked) && !edge_tls_is_revoked(identity, valid));
    edge_tls_unload(identity);
    free(identity);
}

static atomic_bool has_forked_enough;

static void *keep_loading(void *unused)
{
    while (!has_forked_enough) {
        struct tls_identity *identity = load();
        edge_tls_unload(identity);
        free(identity);
        usleep(100); /* a mutex is not fair */
    }
    return unused;
}

/* A child that inherits a held lock hangs, and the test times out. */
static void test_fork_while_the_library_is_in_use(void)
{
    pthread_t thread;
    CHECK_EQ(pthread_create(&thread, NULL, keep_loading, NULL), 0);
    for (int i = 0; i < 10; i++) {
        int status;
        pid_t child = fork();
        if (child == 0) {
            edge_tls_lock();
            _exit(0);
        }
        CHECK(waitpid(child, &status, 0) == child && status == 0);
    }
    has_forked_enough = true;
    pthread_join(thread, NULL);
}

int main(int argc, char **argv)
{
    CHECK(argc == 3 && chdir(argv[1]) == 0);
    peer_script = argv[2];
    test_bundles();
    test_fork_while_the_library_is_in_use();
    pthread_t thread; /* two clients in one process */
    CHECK_EQ(pthread_create(&thread, NULL, test_verification, NULL), 0);
    test_revocation();
    return pthread_join(thread, NULL);
}

#include "discovery.h"
#include "mdns.h"

#include <arpa/inet.h>
#include <errno.h>
#include <ifaddrs.h>
#include <net/if.h>
#include <netdb.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#define HOST_CHARACTERS "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789.-_"
#define MDNS_GROUP 0xe00000fbu /* 224.0.0.251 */
#define MDNS_PORT 5353
#define INTERFACES_MAX 20 /* on which Linux lets a socket join a group */
#define QUERY_JITTER (100 * MS)

/* Also the resolver's message, in which an ip of 0 means that the name has no address. */
struct seed {
    char host[254];
    struct endpoint endpoint;
};

/* getaddrinfo() cannot be cancelled, so its thread shares only a socket with the client, and frees
 * this when that socket is closed. */
struct resolver {
    int fd;
    uint32_t count;
    struct seed seeds[EDGE_CLIENT_SEEDS_MAX];
};

int edge_start_thread(pthread_t *thread, void *(*run)(void *), void *argument)
{
    sigset_t all, previous;
    pthread_attr_t attributes;
    sigfillset(&all);
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, 512 << 10);
    pthread_sigmask(SIG_SETMASK, &all, &previous);
    int error = pthread_create(thread, &attributes, run, argument);
    pthread_sigmask(SIG_SETMASK, &previous, NULL);
    pthread_attr_destroy(&attributes);
    return -error;
}

static uint32_t ip_of(const struct sockaddr *address)
{
    struct sockaddr_in ipv4;
    memcpy(&ipv4, address, sizeof ipv4);
    return ntohl(ipv4.sin_addr.s_addr);
}

static struct sockaddr_in group_address(void)
{
    return (struct sockaddr_in){
        .sin_family = AF_INET, .sin_port = htons(MDNS_PORT), .sin_addr = {htonl(MDNS_GROUP)}};
}

static void *resolve(void *argument)
{
    struct resolver *resolver = argument;
    struct pollfd closed = {.fd = resolver->fd, .events = POLLIN};
    int pause_ms;
    do {
        pause_ms = 30000; /* a name's address may change */
        for (uint32_t i = 0; i < resolver->count && poll(&closed, 1, 0) == 0; i++) {
            struct seed seed = resolver->seeds[i];
            struct addrinfo hints = {.ai_family = AF_INET, .ai_socktype = SOCK_STREAM}, *list;
            if (getaddrinfo(seed.host, NULL, &hints, &list) != 0) {
                send(resolver->fd, &seed, sizeof seed, MSG_NOSIGNAL);
                pause_ms = 2000;
                continue;
            }
            for (struct addrinfo *entry = list; entry; entry = entry->ai_next) {
                seed.endpoint.ip = ip_of(entry->ai_addr);
                send(resolver->fd, &seed, sizeof seed, MSG_NOSIGNAL);
            }
            freeaddrinfo(list);
        }
    } while (poll(&closed, 1, pause_ms) <= 0);
    close(resolver->fd);
    free(resolver);
    return NULL;
}

static int start_resolver(struct discovery *discovery, const struct resolver *names)
{
    int fds[2];
    if (socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, fds) < 0) {
        return -errno;
    }
    discovery->fds[RESOLVER_FD] = fds[0];
    struct resolver *resolver = malloc(sizeof *resolver);
    pthread_t thread;
    int error = -ENOMEM;
    if (resolver) {
        *resolver = *names;
        resolver->fd = fds[1];
        error = edge_start_thread(&thread, resolve, resolver);
    }
    if (error < 0) {
        close(fds[1]);
        free(resolver);
        return error;
    }
    return -pthread_detach(thread);
}

/* Leaves the ip 0 if the host is a name. */
static bool parse_seed(const char *text, struct seed *seed)
{
    size_t length = strspn(text, HOST_CHARACTERS);
    if (length == 0 || length >= sizeof seed->host || text[length] != ':') {
        return false;
    }
    const char *digits = text + length + 1;
    unsigned long port = strtoul(digits, NULL, 10);
    *seed = (struct seed){.endpoint.port = (uint16_t)port};
    memcpy(seed->host, text, length);
    struct in_addr ip;
    if (inet_pton(AF_INET, seed->host, &ip) == 1) {
        seed->endpoint.ip = ntohl(ip.s_addr);
    }
    bool is_name = strspn(text, "0123456789.") < length;
    return (is_name || seed->endpoint.ip != 0) && digits[strspn(digits, "0123456789")] == 0 &&
           port > 0 && port <= UINT16_MAX;
}

/* Returns a socket for multicast responses and announcements, which are all that a repeater passes
 * on, or -1 if the camera's own responder does not share the port. */
static int open_group_socket(void)
{
    int fd = socket(AF_INET, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (fd < 0) {
        return -1;
    }
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int));

    /* Bound to the group, it cannot take unicast packets away from that responder. */
    struct sockaddr_in group = group_address();
    if (bind(fd, (struct sockaddr *)&group, sizeof group) < 0) {
        close(fd);
        return -1;
    }
    return fd;
}

int edge_discovery_open(struct discovery *discovery, const edge_client_config *config,
                        struct addresses *table, const char **bad_seed)
{
    struct resolver names = {0};
    for (uint32_t i = 0; i < config->seeds_count; i++) {
        struct seed *seed = &names.seeds[names.count];
        *bad_seed = config->seeds[i] ? config->seeds[i] : "";
        if (!parse_seed(*bad_seed, seed)) {
            return -EINVAL;
        }
        if (seed->endpoint.ip == 0) {
            names.count++;
        } else {
            edge_addresses_add(table, seed->endpoint, ADDRESS_SEED, 0, 0);
        }
    }
    *bad_seed = NULL;
    if (!config->no_discovery) {
        /* Queries from a port other than 5353 are answered by unicast, and at once. */
        discovery->fds[QUERY_FD] = socket(AF_INET, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
        if (discovery->fds[QUERY_FD] < 0) {
            return -errno;
        }
        discovery->fds[GROUP_FD] = open_group_socket();
    }
    return names.count > 0 ? start_resolver(discovery, &names) : 0;
}

void edge_discovery_close(struct discovery *discovery)
{
    for (int i = 0; i < DISCOVERY_FDS; i++) {
        if (discovery->fds[i] >= 0) {
            close(discovery->fds[i]);
        }
    }
}

/* The source address selects the interface. IP_MULTICAST_IF would too, but qemu-user lacks it. */
static void send_query(int fd, uint32_t source, uint16_t id)
{
    uint8_t query[MDNS_QUERY_BYTES];
    edge_mdns_query(query, id);
    struct in_pktinfo from = {.ipi_spec_dst = {htonl(source)}};
    struct sockaddr_in group = group_address();
    _Alignas(struct cmsghdr) uint8_t control[CMSG_SPACE(sizeof from)] = {0};
    struct cmsghdr header = {
        .cmsg_len = CMSG_LEN(sizeof from), .cmsg_level = IPPROTO_IP, .cmsg_type = IP_PKTINFO};
    memcpy(control, &header, sizeof header);
    memcpy(control + CMSG_LEN(0), &from, sizeof from);
    struct msghdr message = {.msg_name = &group,
                             .msg_namelen = sizeof group,
                             .msg_iov = &(struct iovec){query, sizeof query},
                             .msg_iovlen = 1,
                             .msg_control = control,
                             .msg_controllen = sizeof control};
    sendmsg(fd, &message, 0);
}

/* Lists the camera's addresses that can send multicast, and returns their number. */
static uint32_t list_interfaces(uint32_t ips[INTERFACES_MAX])
{
    struct ifaddrs *interfaces;
    if (getifaddrs(&interfaces) < 0) {
        return 0;
    }
    uint32_t count = 0;
    for (struct ifaddrs *entry = interfaces; entry; entry = entry->ifa_next) {
        bool is_ipv4 = entry->ifa_addr && entry->ifa_addr->sa_family == AF_INET;
        bool is_running = entry->ifa_flags & IFF_RUNNING;
        bool has_multicast = entry->ifa_flags & (IFF_MULTICAST | IFF_LOOPBACK);
        if (is_ipv4 && is_running && has_multicast && count < INTERFACES_MAX) {
            ips[count++] = ip_of(entry->ifa_addr);
        }
    }
    freeifaddrs(interfaces);
    return count;
}

/* A camera may start before its network does, or move to another. */
static void notice_new_interfaces(struct discovery *discovery, edge_ns now, edge_ns *wake)
{
    if (!is_due(discovery->interfaces_checked_at + SECOND, now, wake)) {
        return;
    }
    discovery->interfaces_checked_at = now;
    *wake = MIN(*wake, now + SECOND);

    uint32_t ips[INTERFACES_MAX];
    uint32_t count = list_interfaces(ips);
    uint32_t hash = 0;
    for (uint32_t i = 0; i < count; i++) {
        hash = hash * 131 + ips[i];
    }
    discovery->should_restart |= hash != discovery->interfaces_hash;
    discovery->interfaces_hash = hash;
}

static void query_all_interfaces(struct discovery *discovery, uint64_t *random)
{
    uint32_t ips[INTERFACES_MAX];
    uint32_t count = list_interfaces(ips);
    for (uint32_t i = 0; i < count; i++) {
        /* This fails, harmlessly, for an interface that has joined before. */
        struct ip_mreq membership = {{htonl(MDNS_GROUP)}, {htonl(ips[i])}};
        setsockopt(discovery->fds[GROUP_FD], IPPROTO_IP, IP_ADD_MEMBERSHIP, &membership,
                   sizeof membership);
        /* Responders ignore a packet that equals the previous one, even from another client. */
        send_query(discovery->fds[QUERY_FD], ips[i], (uint16_t)random_below(random, UINT16_MAX));
    }
}

void edge_discovery_query(struct discovery *discovery, bool is_connected, uint64_t *random,
                          edge_ns now, edge_ns *wake)
{
    if (discovery->fds[QUERY_FD] < 0) {
        return;
    }
    if (!is_connected) {
        discovery->should_restart |= discovery->was_connected;
        notice_new_interfaces(discovery, now, wake);
    }
    discovery->was_connected = is_connected;

    edge_ns pause = discovery->should_restart ? edge_mdns_pause(0, 0) : discovery->pause;
    if (discovery->queried_at != 0 && !is_due(discovery->queried_at + pause, now, wake)) {
        return;
    }
    query_all_interfaces(discovery, random);

    edge_ns sent_at = monotonic_ns();
    bool is_first = discovery->should_restart || discovery->queried_at == 0;
    edge_ns previous = is_first ? 0 : sent_at - discovery->queried_at;
    discovery->pause = edge_mdns_pause(previous, random_below(random, QUERY_JITTER));
    discovery->queried_at = sent_at;
    discovery->should_restart = false;
    *wake = MIN(*wake, sent_at + discovery->pause);
}

static void receive_seeds(struct discovery *discovery, struct addresses *table, edge_ns now)
{
    int fd = discovery->fds[RESOLVER_FD];
    struct seed seed;
    while (fd >= 0 && recv(fd, &seed, sizeof seed, MSG_DONTWAIT) == sizeof seed) {
        if (seed.endpoint.ip == 0) {
            snprintf(discovery->unresolved, sizeof discovery->unresolved, "%.127s", seed.host);
            continue;
        }
        if (strncmp(discovery->unresolved, seed.host, sizeof discovery->unresolved - 1) == 0) {
            discovery->unresolved[0] = 0;
        }
        /* Not as a seed, which is never replaced: over the years a name has many addresses. */
        edge_addresses_add(table, seed.endpoint, ADDRESS_MEMBER, INADDR_LOOPBACK, now);
    }
}

static void receive_responses(struct discovery *discovery, int fd, struct addresses *table,
                              const char *cluster, edge_ns now)
{
    /* A few at a time, so that a flood cannot delay requests. */
    for (int i = 0; i < 16 && fd >= 0; i++) {
        uint8_t packet[9000];
        struct sockaddr from;
        socklen_t from_size = sizeof from;
        ssize_t size = recvfrom(fd, packet, sizeof packet, 0, &from, &from_size);
        if (size < 0) {
            break;
        }
        uint32_t sender = ip_of(&from);
        struct mdns_response response = edge_mdns_parse(packet, (size_t)size, sender, cluster);
        discovery->saw_other_cluster |= response.has_other_cluster;
        for (uint32_t k = 0; k < response.count; k++) {
            edge_addresses_add(table, response.nodes[k], ADDRESS_ANNOUNCED, sender, now);
        }
    }
}

void edge_discovery_receive(struct discovery *discovery, struct addresses *table,
                            const char *cluster, edge_ns now)
{
    receive_seeds(discovery, table, now);
    receive_responses(discovery, discovery->fds[QUERY_FD], table, cluster, now);
    receive_responses(discovery, discovery->fds[GROUP_FD], table, cluster, now);
}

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
    discovery->resolver_fd = fds[0];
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
        /* Queries from a port other than 5353 are answered by unicast: no group is joined. */
        discovery->mdns_fd = socket(AF_INET, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
        if (discovery->mdns_fd < 0) {
            return -errno;
        }
    }
    return names.count > 0 ? start_resolver(discovery, &names) : 0;
}

void edge_discovery_close(struct discovery *discovery)
{
    if (discovery->mdns_fd >= 0) {
        close(discovery->mdns_fd);
    }
    if (discovery->resolver_fd >= 0) {
        close(discovery->resolver_fd);
    }
}

/* The source address selects the interface. IP_MULTICAST_IF would too, but qemu-user lacks it. */
static void send_query(int fd, uint32_t source, uint16_t id)
{
    uint8_t query[MDNS_QUERY_BYTES];
    edge_mdns_query(query, id);
    struct in_pktinfo from = {.ipi_spec_dst = {htonl(source)}};
    struct sockaddr_in group = {
        .sin_family = AF_INET, .sin_port = htons(MDNS_PORT), .sin_addr = {htonl(MDNS_GROUP)}};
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

void edge_discovery_query(struct discovery *discovery, bool is_connected, uint64_t *random,
                          edge_ns now, edge_ns *wake)
{
    /* A connected node reports its peers, so further queries only find nodes that it cannot. */
    edge_ns longest = is_connected ? 60 * SECOND : 3 * SECOND;
    if (discovery->mdns_fd < 0 ||
        !is_due(discovery->queried_at + MIN(discovery->pause, longest), now, wake)) {
        return;
    }
    discovery->queried_at = now;
    discovery->pause =
        MIN(2 * discovery->pause + 200 * MS + random_below(random, 100 * MS), longest);
    *wake = MIN(*wake, now + discovery->pause);
    /* Listed each time, since a camera may start before its network does. */
    struct ifaddrs *interfaces;
    if (getifaddrs(&interfaces) < 0) {
        return;
    }
    for (struct ifaddrs *entry = interfaces; entry; entry = entry->ifa_next) {
        if (!entry->ifa_addr || entry->ifa_addr->sa_family != AF_INET ||
            !(entry->ifa_flags & IFF_UP) || !(entry->ifa_flags & (IFF_MULTICAST | IFF_LOOPBACK))) {
            continue;
        }
        /* Responders ignore a packet that equals the previous one, even from another client. */
        send_query(discovery->mdns_fd, ip_of(entry->ifa_addr),
                   (uint16_t)random_below(random, UINT16_MAX));
    }
    freeifaddrs(interfaces);
}

void edge_discovery_receive(struct discovery *discovery, struct addresses *table,
                            const char *cluster, edge_ns now)
{
    struct seed seed;
    while (discovery->resolver_fd >= 0 &&
           recv(discovery->resolver_fd, &seed, sizeof seed, MSG_DONTWAIT) == sizeof seed) {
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
    /* A few at a time, so that a flood cannot delay requests. */
    for (int i = 0; i < 16 && discovery->mdns_fd >= 0; i++) {
        uint8_t packet[9000];
        struct sockaddr from;
        socklen_t from_size = sizeof from;
        ssize_t size = recvfrom(discovery->mdns_fd, packet, sizeof packet, 0, &from, &from_size);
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

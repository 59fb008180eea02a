#include "mdns.h"

enum { TYPE_A = 1, TYPE_TXT = 16, TYPE_SRV = 33, RECORDS_MAX = 128, LABELS_MAX = 128 };

/* Section 5.2: a second at first, then at least twice the previous pause, up to an hour. */
#define FIRST_PAUSE SECOND
#define LONGEST_PAUSE (3600 * SECOND)

struct record {
    uint32_t name; /* a hash: a collision only adds an address, and addresses are mere hints */
    uint32_t type;
    struct reader data;
};

void edge_mdns_query(uint8_t to[MDNS_QUERY_BYTES], uint16_t id)
{
    static const char query[] = "\0\0\0\0\0\1\0\0\0\0\0\0"   /* one question */
                                "\10_edgesdk\4_tcp\5local\0" /* its name */
                                "\0\14\0\1";                 /* PTR, Internet */
    _Static_assert(sizeof query == MDNS_QUERY_BYTES + 1, "the size of the query");
    memcpy(to, query, MDNS_QUERY_BYTES);
    to[0] = (uint8_t)(id >> 8);
    to[1] = (uint8_t)id;
}

edge_ns edge_mdns_pause(edge_ns previous, edge_ns jitter)
{
    return previous == 0 ? FIRST_PAUSE + jitter : MIN(2 * previous + jitter, LONGEST_PAUSE);
}

/* Returns a hash of the name, ignoring case. The step limit ends loops of compression pointers. */
static uint32_t read_name(struct reader *from, struct reader packet)
{
    struct reader elsewhere, *at = from;
    uint32_t hash = 0;
    for (int step = 0; step < LABELS_MAX && !at->failed; step++) {
        uint32_t length = (uint32_t)read_number(at, 1);
        if (length == 0 && !at->failed) {
            return hash;
        }
        if (length >= 0xc0) {
            size_t offset = (length & 0x3f) << 8 | read_number(at, 1);
            elsewhere = packet;
            read_bytes(&elsewhere, offset);
            at = &elsewhere;
            continue;
        }
        struct reader label = read_bytes(at, length);
        hash = hash * 131 + length;
        for (size_t i = 0; i < label.left; i++) {
            hash = hash * 131 + (label.at[i] | 0x20);
        }
    }
    from->failed = true;
    return 0;
}

/* Returns the value of a TXT record's `key`, which includes the "="; `failed` if there is none. */
static struct reader txt_value(struct reader txt, const char *key)
{
    while (!txt.failed) {
        struct reader entry = read_bytes(&txt, read_number(&txt, 1));
        struct reader start = read_bytes(&entry, strlen(key));
        if (!start.failed && memcmp(start.at, key, start.left) == 0) {
            return entry;
        }
    }
    return txt;
}

static uint16_t parse_port(struct reader digits)
{
    uint32_t port = 0;
    for (size_t i = 0; i < digits.left; i++) {
        port = port * 10 + digits.at[i] - '0';
        if (digits.at[i] < '0' || digits.at[i] > '9' || port > UINT16_MAX) {
            return 0;
        }
    }
    return (uint16_t)port;
}

static size_t read_records(struct reader packet, struct record *records)
{
    struct reader from = packet;
    bool is_response = read_number(&from, 4) & 0x8000;
    uint64_t questions = read_number(&from, 2), announced = 0;
    for (int section = 0; section < 3; section++) {
        announced += read_number(&from, 2);
    }
    for (; questions > 0 && !from.failed; questions--) {
        read_name(&from, packet);
        read_bytes(&from, 4);
    }
    size_t count = 0;
    while (is_response && count < MIN(announced, RECORDS_MAX)) {
        records[count].name = read_name(&from, packet);
        records[count].type = (uint32_t)read_number(&from, 2);
        read_bytes(&from, 6); /* class and time to live */
        records[count].data = read_bytes(&from, read_number(&from, 2));
        if (from.failed) {
            break;
        }
        count++;
    }
    return count;
}

/* Returns the name of the host that offers `service`. */
static uint32_t host_of(uint32_t service, const struct record *records, size_t count,
                        struct reader packet)
{
    for (size_t i = 0; i < count; i++) {
        if (records[i].type == TYPE_SRV && records[i].name == service) {
            struct reader target = records[i].data;
            read_bytes(&target, 6); /* priority, weight and port */
            return read_name(&target, packet);
        }
    }
    return service;
}

/* Adds the sender, and the addresses of `host` unless the sender is one of them: a host may have
 * dozens that lead nowhere from here. A sender that is not among them may be a repeater. */
static void add_node(struct mdns_response *response, struct endpoint sender, uint32_t host,
                     const struct record *records, size_t count)
{
    response->nodes[response->count++] = sender;
    uint32_t with_sender = response->count;

    for (size_t i = 0; i < count; i++) {
        struct reader data = records[i].data;
        if (records[i].type != TYPE_A || records[i].name != host || data.left != 4) {
            continue;
        }
        uint32_t ip = (uint32_t)read_number(&data, 4);
        if (ip == sender.ip) {
            response->count = with_sender;
            return;
        }
        if (response->count < MDNS_NODES_MAX) {
            response->nodes[response->count++] = (struct endpoint){ip, sender.port};
        }
    }
}

struct mdns_response edge_mdns_parse(const uint8_t *data, size_t size, uint32_t sender,
                                     const char *cluster)
{
    struct mdns_response response = {0};
    struct reader packet = {data, size, false};
    struct record records[RECORDS_MAX];
    size_t count = read_records(packet, records);

    for (size_t i = 0; i < count && response.count < MDNS_NODES_MAX; i++) {
        const struct record *txt = &records[i];
        struct reader value = txt_value(txt->data, "cl=");
        uint16_t port = parse_port(txt_value(txt->data, "cp="));
        if (txt->type != TYPE_TXT || value.failed || port == 0) {
            continue;
        }
        if (value.left != strlen(cluster) || memcmp(value.at, cluster, value.left) != 0) {
            response.has_other_cluster = true;
            continue;
        }
        uint32_t host = host_of(txt->name, records, count, packet);
        add_node(&response, (struct endpoint){sender, port}, host, records, count);
    }
    return response;
}

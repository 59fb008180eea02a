/* wire.h - the messages between a client and a node (docs/reference/peer-protocol.md). Pure. */
#ifndef EDGE_CLIENT_WIRE_H
#define EDGE_CLIENT_WIRE_H

#include "base.h"

#define WIRE_MESSAGE_MAX 65536
#define WIRE_PEERS_MAX 32
#define WIRE_RECORD_MAX 8192
#define WIRE_LABEL_MAX 31
#define WIRE_HEADER_MAX (1024 + EDGE_CLIENT_ITEMS_MAX * (23 + WIRE_LABEL_MAX))
#define WIRE_NO_IMAGE 0 /* as a format */

enum wire_kind {
    WIRE_WELCOME = 1,
    WIRE_REVOCATIONS,
    WIRE_NODES,
    WIRE_PING,
    WIRE_PONG,
    WIRE_REQUEST,
    WIRE_ANSWER,
    WIRE_REQUEST_WITH_OPTIONS,
    WIRE_MEASUREMENTS,
    WIRE_FEATURES,
    WIRE_CHANGES
};

struct wire_rectangle {
    uint16_t x1, y1, x2, y2;
};

struct wire_list {
    const edge_item *items; /* NULL if the request has no list */
    uint16_t count, width, height;
};

struct wire_request {
    uint64_t id;
    uint32_t image_bytes;
    uint16_t width, height, limit;
    uint8_t format, colour_space, colour_range;
    float threshold;
    char model[256]; /* empty for a frame that is only for the client's camera */
    edge_ns captured_at;
    bool has_tiles;
    uint8_t rectangles_count;
    struct wire_rectangle rectangles[EDGE_CLIENT_RECTANGLES_MAX];
    struct wire_list list;
};

/* The fields of a connection's last measurements, to which changes refer. */
struct wire_record {
    size_t size; /* 0 if there were none, or they were too long */
    uint8_t fields[WIRE_RECORD_MAX];
};

struct wire_message {
    uint8_t kind;
    struct reader rest; /* the revocation list; or the items or measurements, already validated */
    struct {
        uint32_t in_flight, image_bytes;
        char node[64];
    } welcome;
    bool takes_options, takes_lists;
    uint32_t peers_count;
    struct endpoint peers[WIRE_PEERS_MAX];
    uint64_t id;
    edge_answer answer; /* without tag, latency, node and items */
    edge_answer_details details;
};

/* Parses the first message of a stream. Returns its size, 0 if it is incomplete, or -EBADMSG. */
int edge_wire_parse(const uint8_t *data, size_t size, struct wire_message *message);

/* Decodes the next item of an answer. */
void edge_wire_item(struct reader *from, edge_item *item);

/* Decodes a record. Leaves the values beyond its items_count unchanged. */
void edge_wire_measurements(struct reader *from, edge_measurements *record);

/* Updates `last` with a message of measurements or of changes. Returns the fields of the record,
 * which are `failed` if the changes do not fit. */
struct reader edge_wire_record(struct wire_record *last, const struct wire_message *message);

/* Returns whether only a node that takes options can serve the request. */
bool edge_wire_needs_options(const struct wire_request *request);

/* Each writes a message, up to its image, and returns its size: at most WIRE_HEADER_MAX. */
size_t edge_wire_ping(uint8_t *to);
size_t edge_wire_request(uint8_t *to, const struct wire_request *request, edge_ns budget);
size_t edge_wire_request_with_options(uint8_t *to, const struct wire_request *request,
                                      edge_ns budget, edge_ns now);

#endif

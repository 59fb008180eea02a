#include "wire.h"

#include <errno.h>
#include <math.h>

enum { FEATURE_OPTIONS = 1, FEATURE_LISTS = 2, SIZE_BYTES = 4 };

/* Callers print these strings, so a node must not be able to inject lines or escape sequences. */
static void read_text(struct reader *from, char *to, size_t capacity)
{
    struct reader text = read_bytes(from, read_number(from, 1));
    size_t size = MIN(text.left, capacity - 1);
    for (size_t i = 0; i < size; i++) {
        to[i] = text.at[i] < ' ' || text.at[i] == 0x7f ? ' ' : (char)text.at[i];
    }
    to[size] = 0;
}

static float read_float(struct reader *from)
{
    uint32_t bits = (uint32_t)read_number(from, 4);
    float value;
    memcpy(&value, &bits, sizeof value);
    from->failed |= !isfinite(value);
    return value;
}

void edge_wire_item(struct reader *from, edge_item *item)
{
    item->score = read_float(from);
    item->x1 = read_float(from);
    item->y1 = read_float(from);
    item->x2 = read_float(from);
    item->y2 = read_float(from);
    item->class_index = (uint32_t)read_number(from, 2);
    read_text(from, item->label, sizeof item->label);
}

static void read_answer(struct reader *from, struct wire_message *message)
{
    edge_answer *answer = &message->answer;
    message->id = read_number(from, 8);
    uint32_t status = (uint32_t)read_number(from, 1);
    answer->status = status <= EDGE_STATUS_NO_CAMERA ? status : EDGE_STATUS_FAILED;
    answer->node_ns = read_number(from, 4) * 1000;
    read_text(from, answer->message, sizeof answer->message);
    answer->total = (uint32_t)read_number(from, 2);
    uint32_t count = (uint32_t)read_number(from, 2);
    answer->count = status == EDGE_STATUS_OK ? MIN(count, EDGE_CLIENT_ITEMS_MAX) : 0;
    message->rest = *from;
    for (uint32_t i = 0; i < answer->count; i++) {
        edge_item item;
        edge_wire_item(from, &item);
    }
    if (status == EDGE_STATUS_OK && answer->count == count && from->left >= SIZE_BYTES) {
        message->details.width = (uint32_t)read_number(from, 2);
        message->details.height = (uint32_t)read_number(from, 2);
    }
}

static void read_value(struct reader *from, edge_value *value)
{
    *value = (edge_value){0};
    read_text(from, value->name, sizeof value->name);
    value->type = (uint32_t)read_number(from, 1);
    value->truncated = read_number(from, 1) != 0;
    value->integer = (int64_t)read_number(from, 8);
    uint64_t bits = read_number(from, 8);
    memcpy(&value->number, &bits, sizeof bits);
    read_text(from, value->text, sizeof value->text);
}

void edge_wire_measurements(struct reader *from, edge_measurements *record)
{
    record->frame_sequence = read_number(from, 8);
    record->capture_mono_ns = read_number(from, 8);
    record->frame_epoch = (uint32_t)read_number(from, 4);
    record->state = (uint32_t)read_number(from, 1);
    read_text(from, record->application, sizeof record->application);
    read_text(from, record->camera, sizeof record->camera);
    record->count = (uint32_t)read_number(from, 4);
    uint32_t items_count = (uint32_t)read_number(from, 1);
    record->items_count = MIN(items_count, EDGE_MEASUREMENT_ITEMS);
    for (uint32_t i = 0; i < record->items_count; i++) {
        read_value(from, &record->items[i]);
    }
}

struct reader edge_wire_record(struct wire_record *last, const struct wire_message *message)
{
    struct reader from = message->rest;
    if (message->kind == WIRE_MEASUREMENTS) {
        last->size = from.left <= WIRE_RECORD_MAX ? from.left : 0;
        memcpy(last->fields, from.at, last->size);
        return from;
    }

    while (from.left > 0) {
        size_t offset = (size_t)read_number(&from, 2);
        uint8_t byte = (uint8_t)read_number(&from, 1);
        if (from.failed || offset >= last->size) {
            last->size = 0;
            break;
        }
        last->fields[offset] = byte;
    }
    return (struct reader){last->fields, last->size, last->size == 0};
}

int edge_wire_parse(const uint8_t *data, size_t size, struct wire_message *message)
{
    struct reader stream = {data, size, false};
    size_t length = read_number(&stream, 4);
    if (length > WIRE_MESSAGE_MAX) {
        return -EBADMSG;
    }
    struct reader body = read_bytes(&stream, length);
    if (stream.failed) {
        return 0;
    }
    *message = (struct wire_message){.kind = (uint8_t)read_number(&body, 1)};
    message->rest = body;
    if (message->kind == WIRE_WELCOME) {
        read_number(&body, 2); /* later versions only append fields */
        message->welcome.in_flight = (uint32_t)read_number(&body, 2);
        message->welcome.image_bytes = (uint32_t)read_number(&body, 4);
        read_text(&body, message->welcome.node, sizeof message->welcome.node);
        body.failed |= message->welcome.in_flight == 0 || message->welcome.node[0] == 0;
    } else if (message->kind == WIRE_FEATURES) {
        uint64_t features = read_number(&body, 1);
        message->takes_options = features & FEATURE_OPTIONS;
        message->takes_lists = features & FEATURE_LISTS;
    } else if (message->kind == WIRE_NODES) {
        uint32_t count = (uint32_t)read_number(&body, 1);
        message->peers_count = MIN(count, WIRE_PEERS_MAX);
        for (uint32_t i = 0; i < message->peers_count; i++) {
            message->peers[i].ip = (uint32_t)read_number(&body, 4);
            message->peers[i].port = (uint16_t)read_number(&body, 2);
        }
    } else if (message->kind == WIRE_ANSWER) {
        read_answer(&body, message);
    } else if (message->kind == WIRE_MEASUREMENTS) {
        edge_measurements record;
        edge_wire_measurements(&body, &record);
    }
    return body.failed ? -EBADMSG : (int)length + 4;
}

static uint8_t *put(uint8_t *to, uint64_t number, size_t size)
{
    for (size_t i = 0; i < size; i++) {
        to[i] = (uint8_t)(number >> 8 * (size - 1 - i));
    }
    return to + size;
}

static uint8_t *put_float(uint8_t *to, float value)
{
    uint32_t bits;
    memcpy(&bits, &value, sizeof bits);
    return put(to, bits, 4);
}

static uint8_t *put_text(uint8_t *to, const char *text)
{
    size_t size = strlen(text);
    memcpy(put(to, size, 1), text, size);
    return to + 1 + size;
}

static uint8_t *put_list(uint8_t *at, const struct wire_list *list)
{
    at = put(at, list->width, 2);
    at = put(at, list->height, 2);
    at = put(at, list->count, 2);
    for (const edge_item *item = list->items; item < list->items + list->count; item++) {
        at = put_float(at, item->score);
        at = put_float(at, item->x1);
        at = put_float(at, item->y1);
        at = put_float(at, item->x2);
        at = put_float(at, item->y2);
        at = put(at, item->class_index, 2);
        at = put_text(at, item->label);
    }
    return at;
}

size_t edge_wire_ping(uint8_t *to)
{
    return (size_t)(put(put(to, 1, 4), WIRE_PING, 1) - to);
}

bool edge_wire_needs_options(const struct wire_request *request)
{
    return request->model[0] == 0 || request->has_tiles || request->rectangles_count > 0;
}

/* Writes the fields of a request at `at`, and the length of the message that starts at `to`. */
static size_t finish_request(uint8_t *to, uint8_t *at, const struct wire_request *request,
                             edge_ns budget)
{
    at = put(at, request->id, 8);
    at = put(at, MAX(budget / 1000, 1), 4);
    at = put(at, request->format, 1);
    at = put(at, request->colour_space, 1);
    at = put(at, request->colour_range, 1);
    at = put(at, request->width, 2);
    at = put(at, request->height, 2);
    at = put(at, request->limit, 2);
    at = put_float(at, request->threshold);
    at = put_text(at, request->model);

    size_t size = (size_t)(at - to);
    put(to, size - 4 + request->image_bytes, 4);
    return size;
}

size_t edge_wire_request(uint8_t *to, const struct wire_request *request, edge_ns budget)
{
    return finish_request(to, put(to + 4, WIRE_REQUEST, 1), request, budget);
}

size_t edge_wire_request_with_options(uint8_t *to, const struct wire_request *request,
                                      edge_ns budget, edge_ns now)
{
    uint8_t *length = put(to + 4, WIRE_REQUEST_WITH_OPTIONS, 1);
    uint8_t *options = length + 2;
    edge_ns age = now - MIN(now, request->captured_at);
    uint8_t *at = put(options, request->captured_at, 8);
    at = put(at, MIN(age / 1000, UINT32_MAX), 4);
    at = put(at, request->has_tiles, 1);
    at = put(at, request->rectangles_count, 1);
    for (uint32_t i = 0; i < request->rectangles_count; i++) {
        at = put(at, request->rectangles[i].x1, 2);
        at = put(at, request->rectangles[i].y1, 2);
        at = put(at, request->rectangles[i].x2, 2);
        at = put(at, request->rectangles[i].y2, 2);
    }
    if (request->list.items) { /* which a node of release 0.10 ignores */
        at = put_list(at, &request->list);
    }
    put(length, (uint64_t)(at - options), 2);
    return finish_request(to, at, request, budget);
}

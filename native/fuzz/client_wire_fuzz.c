/* For any stream from a node: counts are bounded, and accepted items and values can be read. */
#include "../client/src/wire.h"

#include <stdlib.h>

static void check_measurements(struct reader *from, bool is_validated)
{
    static edge_measurements record;
    edge_wire_measurements(from, &record);
    if ((is_validated && from->failed) || record.items_count > EDGE_MEASUREMENT_ITEMS ||
        strlen(record.application) >= EDGE_RESULT_TEXT) {
        abort();
    }
    for (uint32_t i = 0; i < record.items_count; i++) {
        if (strlen(record.items[i].name) > 63 || strchr(record.items[i].text, '\n')) {
            abort();
        }
    }
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static struct wire_record last;
    last.size = 0;
    struct wire_message message;
    for (int used; (used = edge_wire_parse(data, size, &message)) > 0; size -= (size_t)used) {
        if ((size_t)used > size || message.answer.count > EDGE_CLIENT_ITEMS_MAX ||
            message.peers_count > WIRE_PEERS_MAX || strchr(message.answer.message, '\n') ||
            strlen(message.welcome.node) > 63) {
            abort();
        }
        for (uint32_t i = 0; i < message.answer.count; i++) {
            edge_item item;
            edge_wire_item(&message.rest, &item);
            if (message.rest.failed || strlen(item.label) > 63) {
                abort();
            }
        }
        if (message.kind == WIRE_MEASUREMENTS || message.kind == WIRE_CHANGES) {
            struct reader fields = edge_wire_record(&last, &message);
            check_measurements(&fields, message.kind == WIRE_MEASUREMENTS);
        }
        data += used;
    }
    return 0;
}

/* For any record from another process: items are in bounds, strings are terminated, and an accepted
 * record survives a round trip. */
#include "../src/ring_layout.h"

#include <stdlib.h>
#include <string.h>

static void check_measurements(const uint8_t *data, size_t size)
{
    static edge_measurements first;
    static edge_measurements second;
    if (measurements_unpack(&first, data, size) != 0) {
        if (first.items_count != 0) {
            abort();
        }
        return;
    }
    if (first.items_count > EDGE_MEASUREMENT_ITEMS || memchr(first.application, 0, 32) == NULL ||
        memchr(first.camera, 0, 32) == NULL) {
        abort();
    }
    for (uint32_t i = 0; i < first.items_count; i++) {
        const edge_value *value = &first.items[i];
        if (memchr(value->name, 0, 64) == NULL || memchr(value->text, 0, 64) == NULL) {
            abort();
        }
        const edge_value *match = edge_measurements_find(&first, value->name);
        if (match == NULL || match > value || strcmp(match->name, value->name) != 0) {
            abort();
        }
    }
    if (measurements_unpack(&second, &first, sizeof first) != 0 ||
        memcmp(&first, &second, sizeof first) != 0) {
        abort();
    }
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    check_measurements(data, size);
    static edge_result first;
    static edge_result second;
    if (result_unpack(&first, data, size) != 0) {
        if (first.items_count != 0) {
            abort();
        }
        return 0;
    }
    if (first.items_count > EDGE_RESULT_ITEMS || memchr(first.application, 0, 32) == NULL ||
        memchr(first.camera, 0, 32) == NULL) {
        abort();
    }
    for (uint32_t i = 0; i < first.items_count; i++) {
        if (memchr(first.items[i].label, 0, 32) == NULL) {
            abort();
        }
    }
    if (result_unpack(&second, &first, sizeof first) != 0 ||
        memcmp(&first, &second, sizeof first) != 0) {
        abort();
    }
    return 0;
}

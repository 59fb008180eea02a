/* results.c - rings whose slots hold records instead of frames. Their handles are ring
 * handles cast to another type, which avoids an extra allocation. */
#include "ring_writer.h"

#include <edgesdk/results.h>

#include <errno.h>
#include <string.h>

_Static_assert(sizeof(edge_detection) == 64, "layout");
_Static_assert(offsetof(edge_result, items) == 112, "layout");
_Static_assert(sizeof(edge_result) == 112 + 64 * EDGE_RESULT_ITEMS, "layout");
_Static_assert(sizeof(edge_value) == 152, "layout");
_Static_assert(sizeof(edge_measurements) == 96 + 152 * EDGE_MEASUREMENT_ITEMS, "layout");

static edge_ring_writer *ring_of_writer(edge_results_writer *writer)
{
    return (edge_ring_writer *)writer;
}

static edge_ring_reader *ring_of_reader(edge_results_reader *reader)
{
    return (edge_ring_reader *)reader;
}

static int full_name(char full[SHM_NAME_MAX + 1], const char *name, uint32_t kind)
{
    return ring_name_with(full, name, kind == RING_KIND_RESULTS ? ".results" : ".measure");
}

static int create(edge_results_writer **out, const char *name, uint32_t kind, size_t record_bytes,
                  uint32_t records, uint32_t mode)
{
    if (out == NULL || name == NULL) {
        return -EINVAL;
    }
    char full[SHM_NAME_MAX + 1];
    int error = full_name(full, name, kind);
    edge_ring_writer *ring = NULL;
    edge_ring_config config = {
        .slot_bytes = record_bytes,
        .slots = records != 0 ? records : 32,
        .max_holds = 1,
        .mode = mode,
    };
    error = error != 0 ? error : ring_writer_open(&ring, full, kind, &config);
    if (error == 0) {
        *out = (edge_results_writer *)ring;
    }
    return error;
}

int edge_results_create(edge_results_writer **out, const char *name, uint32_t records,
                        uint32_t mode)
{
    return create(out, name, RING_KIND_RESULTS, sizeof(edge_result), records, mode);
}

int edge_measurements_create(edge_results_writer **out, const char *name, uint32_t records,
                             uint32_t mode)
{
    return create(out, name, RING_KIND_MEASUREMENTS, sizeof(edge_measurements), records, mode);
}

/* `bytes` excludes the unused items; the record's length keeps a former record's items hidden. */
static int publish(edge_results_writer *writer, uint32_t kind, const void *record, size_t bytes,
                   edge_ns captured)
{
    if (writer == NULL || ring_of_writer(writer)->at.header.kind != kind) {
        return -EINVAL;
    }
    edge_frame frame;
    int error = edge_ring_begin(ring_of_writer(writer), bytes, &frame);
    if (error != 0) {
        return error;
    }
    memcpy(frame.data, record, bytes);
    frame.capture_mono_ns = captured;
    return edge_ring_commit(ring_of_writer(writer), &frame);
}

int edge_results_publish(edge_results_writer *writer, const edge_result *result)
{
    if (result == NULL || result->items_count > EDGE_RESULT_ITEMS) {
        return -EINVAL;
    }
    size_t bytes = offsetof(edge_result, items) + result->items_count * sizeof(edge_detection);
    return publish(writer, RING_KIND_RESULTS, result, bytes, result->capture_mono_ns);
}

int edge_measurements_publish(edge_results_writer *writer, const edge_measurements *measurements)
{
    if (measurements == NULL || measurements->items_count > EDGE_MEASUREMENT_ITEMS) {
        return -EINVAL;
    }
    size_t bytes =
        offsetof(edge_measurements, items) + measurements->items_count * sizeof(edge_value);
    return publish(writer, RING_KIND_MEASUREMENTS, measurements, bytes,
                   measurements->capture_mono_ns);
}

void edge_results_writer_close(edge_results_writer *writer, int unlink)
{
    edge_ring_writer_close(ring_of_writer(writer), unlink);
}

static int open_reader(edge_results_reader **out, const char *name, uint32_t kind, uint32_t flags)
{
    if (out == NULL || name == NULL) {
        return -EINVAL;
    }
    char full[SHM_NAME_MAX + 1];
    int error = full_name(full, name, kind);
    edge_ring_reader *ring = NULL;
    error = error != 0 ? error : ring_reader_open(&ring, full, kind, flags, NULL, 0);
    if (error == 0) {
        *out = (edge_results_reader *)ring;
    }
    return error;
}

int edge_results_open(edge_results_reader **out, const char *name, uint32_t flags)
{
    return open_reader(out, name, RING_KIND_RESULTS, flags);
}

int edge_measurements_open(edge_results_reader **out, const char *name, uint32_t flags)
{
    return open_reader(out, name, RING_KIND_MEASUREMENTS, flags);
}

int result_unpack(edge_result *result, const void *data, uint64_t bytes)
{
    size_t fixed = offsetof(edge_result, items);
    memset(result, 0, sizeof *result);
    if (bytes < fixed || bytes > sizeof *result) {
        return -EBADMSG;
    }
    memcpy(result, data, (size_t)bytes);
    if (result->items_count > (bytes - fixed) / sizeof(edge_detection)) {
        result->items_count = 0;
        return -EBADMSG;
    }
    result->application[sizeof result->application - 1] = '\0';
    result->camera[sizeof result->camera - 1] = '\0';
    for (uint32_t i = 0; i < result->items_count; i++) {
        result->items[i].label[sizeof result->items[i].label - 1] = '\0';
    }
    return 0;
}

int measurements_unpack(edge_measurements *measurements, const void *data, uint64_t bytes)
{
    size_t fixed = offsetof(edge_measurements, items);
    memset(measurements, 0, sizeof *measurements);
    if (bytes < fixed || bytes > sizeof *measurements) {
        return -EBADMSG;
    }
    memcpy(measurements, data, (size_t)bytes);
    if (measurements->items_count > (bytes - fixed) / sizeof(edge_value)) {
        measurements->items_count = 0;
        return -EBADMSG;
    }
    measurements->application[EDGE_RESULT_TEXT - 1] = '\0';
    measurements->camera[EDGE_RESULT_TEXT - 1] = '\0';
    for (uint32_t i = 0; i < measurements->items_count; i++) {
        measurements->items[i].name[EDGE_MEASUREMENT_TEXT - 1] = '\0';
        measurements->items[i].text[EDGE_MEASUREMENT_TEXT - 1] = '\0';
    }
    return 0;
}

static int take(edge_results_reader *reader, uint32_t kind, void *records, uint32_t n)
{
    edge_ring_reader *ring = ring_of_reader(reader);
    if (ring == NULL || records == NULL || n == 0 || ring_reader_kind(ring) != kind) {
        return -EINVAL;
    }
    uint32_t taken = 0;
    while (taken < n) {
        edge_frame frame;
        int got = edge_ring_take(ring, EDGE_TAKE_NEXT, &frame, 1);
        if (got <= 0) {
            return taken != 0 ? (int)taken : got;
        }
        int error = kind == RING_KIND_RESULTS
                        ? result_unpack((edge_result *)records + taken, frame.data, frame.bytes)
                        : measurements_unpack((edge_measurements *)records + taken, frame.data,
                                              frame.bytes);
        edge_ring_release(ring, &frame, 1);
        if (error != 0) {
            return taken != 0 ? (int)taken : error;
        }
        taken++;
    }
    return (int)taken;
}

int edge_results_take(edge_results_reader *reader, edge_result *results, uint32_t n)
{
    return take(reader, RING_KIND_RESULTS, results, n);
}

int edge_measurements_take(edge_results_reader *reader, edge_measurements *measurements, uint32_t n)
{
    return take(reader, RING_KIND_MEASUREMENTS, measurements, n);
}

int edge_results_wait(edge_results_reader *reader, edge_ns timeout)
{
    return edge_ring_wait(ring_of_reader(reader), timeout);
}

uint64_t edge_results_lost(edge_results_reader *reader)
{
    edge_ring_info info;
    return edge_ring_get_info(ring_of_reader(reader), &info) == 0 ? info.overruns : 0;
}

void edge_results_reader_close(edge_results_reader *reader)
{
    edge_ring_reader_close(ring_of_reader(reader));
}

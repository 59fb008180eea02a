/* submit.c - validates a request and copies it into a slot, on the caller's thread. */
#include "state.h"

#include <errno.h>
#include <sys/eventfd.h>

#define MODEL_BYTES_MAX 255

struct plane {
    const uint8_t *start;
    size_t stride, rows;
};

static bool options_are_valid(const edge_request_options *options)
{
    for (size_t i = 0; i < sizeof options->reserved / sizeof *options->reserved; i++) {
        if (options->reserved[i] != 0) {
            return false;
        }
    }
    if (options->rectangles_count == 0) {
        return options->tiles <= 1;
    }
    return options->rectangles && options->rectangles_count <= EDGE_CLIENT_RECTANGLES_MAX &&
           !options->tiles;
}

static bool nv12_is_valid(const edge_request *request, const edge_request_options *options)
{
    uint64_t width = request->width;
    uint64_t height = request->height;
    uint64_t stride = request->stride ? request->stride : width;
    uint64_t chroma_stride = options->chroma_stride ? options->chroma_stride : stride;
    uint64_t rows = options->chroma ? height : height / 2 * 3;

    bool has_valid_size = (width | height) <= UINT16_MAX && (width | height) % 2 == 0;
    bool has_valid_strides = MIN(stride, chroma_stride) >= width &&
                             MAX(stride, chroma_stride) * rows <= SIZE_MAX / 2 &&
                             (options->chroma || chroma_stride == stride);
    bool is_complete = request->size == 0 || request->size + stride - width >= stride * rows;
    return has_valid_size && has_valid_strides && is_complete &&
           request->colour_space <= EDGE_COLOUR_SRGB && request->colour_range <= EDGE_RANGE_FULL;
}

static bool list_is_valid(const edge_detection_list *list, bool has_image)
{
    static const uint32_t zeros[sizeof list->reserved / sizeof *list->reserved];
    uint32_t sides = list->width | list->height;
    bool has_valid_size = sides ? list->width && list->height && sides <= UINT16_MAX : has_image;
    return has_valid_size && (list->items || list->count == 0) &&
           memcmp(list->reserved, zeros, sizeof zeros) == 0;
}

static bool is_valid(const edge_request *request, const edge_request_options *options,
                     const edge_detection_list *list)
{
    const char *model = request->model;
    if (model && (!model[0] || strnlen(model, MODEL_BYTES_MAX + 1) > MODEL_BYTES_MAX)) {
        return false;
    }
    bool has_valid_threshold = request->threshold >= 0 && request->threshold <= 1;
    if (!has_valid_threshold || !options_are_valid(options) ||
        (list && !list_is_valid(list, request->jpeg || request->nv12))) {
        return false;
    }
    if (request->jpeg) {
        return !request->nv12 && request->size > 0;
    }
    if (request->nv12) {
        return request->width && request->height && nv12_is_valid(request, options);
    }
    return list && !model;
}

/* Without padding; 0 for a request without an image. */
static uint64_t image_size(const edge_request *request)
{
    if (request->nv12) {
        return (uint64_t)request->width * request->height / 2 * 3;
    }
    return request->jpeg ? request->size : 0;
}

static uint16_t coordinate(uint64_t pixels)
{
    return (uint16_t)MIN(pixels, UINT16_MAX);
}

static void describe(struct wire_request *wire, const edge_request *request,
                     const edge_request_options *options)
{
    strcpy(wire->model, request->model ? request->model : "");
    wire->threshold = request->threshold;
    wire->limit =
        (uint16_t)MIN(request->limit ? request->limit : UINT32_MAX, EDGE_CLIENT_ITEMS_MAX);
    wire->format = request->jpeg ? EDGE_FORMAT_JPEG : WIRE_NO_IMAGE;
    if (request->nv12) {
        wire->format = EDGE_FORMAT_NV12;
        wire->width = (uint16_t)request->width;
        wire->height = (uint16_t)request->height;
        wire->colour_space = (uint8_t)request->colour_space;
        wire->colour_range = (uint8_t)request->colour_range;
    }

    wire->has_tiles = options->tiles;
    wire->rectangles_count = (uint8_t)options->rectangles_count;
    for (uint32_t i = 0; i < options->rectangles_count; i++) {
        edge_rectangle box = options->rectangles[i];
        wire->rectangles[i] = (struct wire_rectangle){coordinate(box.x), coordinate(box.y),
                                                      coordinate((uint64_t)box.x + box.width),
                                                      coordinate((uint64_t)box.y + box.height)};
    }
}

/* The slot's items are free for the list until the answer that ends the request. */
static void copy_list(struct slot *slot, const edge_detection_list *list)
{
    uint16_t count = (uint16_t)MIN(list->count, EDGE_CLIENT_ITEMS_MAX);
    slot->request.list =
        (struct wire_list){slot->items, count, (uint16_t)list->width, (uint16_t)list->height};
    for (uint32_t i = 0; i < count; i++) {
        const edge_detection *from = &list->items[i];
        uint32_t class_index = (uint32_t)MIN(MAX(from->label_id, 0), UINT16_MAX);
        slot->items[i] =
            (edge_item){from->score, from->x1, from->y1, from->x2, from->y2, class_index, ""};
        memcpy(slot->items[i].label, from->label, WIRE_LABEL_MAX);
    }
}

/* Returns the end of the copy. */
static uint8_t *copy_plane(uint8_t *to, struct plane plane, size_t width)
{
    for (size_t row = 0; row < plane.rows; row++) {
        memcpy(to + row * width, plane.start + row * plane.stride, width);
    }
    return to + plane.rows * width;
}

static void copy_image(uint8_t *to, const edge_request *request,
                       const edge_request_options *options)
{
    if (request->jpeg) {
        memcpy(to, request->jpeg, request->size);
        return;
    }
    size_t stride = request->stride ? request->stride : request->width;
    struct plane luma = {request->nv12, stride, request->height};
    struct plane chroma = {options->chroma ? options->chroma : luma.start + luma.rows * stride,
                           options->chroma_stride ? options->chroma_stride : stride, luma.rows / 2};
    copy_plane(copy_plane(to, luma, request->width), chroma, request->width);
}

/* Returns a cleared slot with a buffer and an id, or NULL if all are in use. */
static struct slot *take_slot(edge_client *client, uint32_t image_bytes)
{
    pthread_mutex_lock(&client->lock);
    struct slot *slot = client->free_slots;
    if (slot) {
        client->free_slots = slot->next;
        /* One is free, since each slot and each connection holds at most one. */
        uint32_t buffer = 0;
        while (client->buffer_holds[buffer] > 0) {
            buffer++;
        }
        client->buffer_holds[buffer] = 1;
        client->info.slots_used++;
        client->info.submitted++;
        client->last_image_bytes = image_bytes ? image_bytes : client->last_image_bytes;
        *slot = (struct slot){.request = {.id = ++client->last_id, .image_bytes = image_bytes},
                              .buffer = buffer,
                              .items = slot->items};
    }
    pthread_mutex_unlock(&client->lock);
    return slot;
}

static int submit(edge_client *client, const edge_request *request,
                  const edge_request_options *options, const edge_detection_list *list)
{
    static const edge_request_options defaults;
    options = options ? options : &defaults;
    int error = edge_check_handle(client);
    if (error < 0) {
        return error;
    }
    if (!request || !is_valid(request, options, list)) {
        return -EINVAL;
    }
    uint64_t size = image_size(request);
    if (size > client->image_bytes) {
        return -EMSGSIZE;
    }
    struct slot *slot = take_slot(client, (uint32_t)size);
    if (!slot) {
        return -EAGAIN;
    }

    edge_ns now = monotonic_ns();
    edge_ns deadline = request->deadline_ns ? request->deadline_ns : now + SECOND;
    slot->submitted_at = now;
    slot->deadline = MIN(deadline, now + LONGEST_BUDGET);
    slot->answer.tag = request->tag;
    slot->request.captured_at = options->capture_ns ? options->capture_ns : now;
    describe(&slot->request, request, options);
    if (size > 0) {
        copy_image(client->buffers + slot->buffer * client->buffer_bytes, request, options);
    }
    if (list) {
        copy_list(slot, list);
    }

    pthread_mutex_lock(&client->lock);
    edge_queue_push(&client->submitted, slot);
    pthread_mutex_unlock(&client->lock);
    eventfd_write(client->wake_fd, 1);
    return 0;
}

int edge_client_submit_with(edge_client *client, const edge_request *request,
                            const edge_request_options *options)
{
    return submit(client, request, options, NULL);
}

int edge_client_submit_detections(edge_client *client, const edge_request *request,
                                  const edge_request_options *options,
                                  const edge_detection_list *list)
{
    return list ? submit(client, request, options, list) : -EINVAL;
}

int edge_client_submit(edge_client *client, const edge_request *request)
{
    if (request && !request->model) {
        return -EINVAL;
    }
    return edge_client_submit_with(client, request, NULL);
}

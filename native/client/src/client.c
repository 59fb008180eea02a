/* client.c - the functions of client.h, which run on the caller's threads. */
#include "state.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <unistd.h>

#define IMAGE_BYTES_MAX (64u << 20)
#define ISSUE_ONE "issue one with `edgesdk cluster add NAME --client`"

__attribute__((format(printf, 3, 4))) static int explain(const edge_client_config *config,
                                                         int error, const char *format, ...)
{
    if (config->error) {
        va_list arguments;
        va_start(arguments, format);
        vsnprintf(config->error, EDGE_CLIENT_MESSAGE_BYTES, format, arguments);
        va_end(arguments);
    }
    return error;
}

/* Reads up to BUNDLE_BYTES_MAX. Returns 0 or -errno; *size is set in either case. */
static int read_file(const char *path, char *to, size_t *size)
{
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0) {
        return -errno;
    }
    ssize_t count;
    do {
        count = read(fd, to + *size, BUNDLE_BYTES_MAX - *size);
        *size += (size_t)MAX(count, 0);
    } while (count > 0 || (count < 0 && errno == EINTR));
    int error = count < 0 ? -errno : 0;
    close(fd);
    return error;
}

static int load_bundle(struct tls_identity *identity, const edge_client_config *config)
{
    const char *path = config->bundle, *part;
    char *text = calloc(1, BUNDLE_BYTES_MAX + 1);
    size_t size = 0;
    struct bundle bundle;
    int error = text ? read_file(path, text, &size) : -ENOMEM;
    if (error < 0) {
        explain(config, error, "cannot read the bundle %.150s: %s", path, edge_strerror(error));
    } else if ((part = edge_bundle_split(text, &bundle))) {
        error = explain(config, -EBADMSG, "%.130s is not a complete bundle: it has no %s; %s", path,
                        part, ISSUE_ONE);
    } else if ((part = edge_tls_load(identity, &bundle))) {
        error = explain(config, -EBADMSG, "the bundle %.130s is damaged: its %s is invalid; %s",
                        path, part, ISSUE_ONE);
    } else if (strcmp(identity->role, "client") != 0) {
        error = explain(config, -EKEYREJECTED, "%.130s is not a client's bundle (role: %s); %s",
                        path, identity->role, ISSUE_ONE);
    }
    for (volatile char *byte = text; size > 0; size--) {
        *byte++ = 0; /* the key */
    }
    free(text);
    return error;
}

/* One mapping holds everything, so that pages become resident only when they are used. */
static edge_client *allocate(uint32_t slots_count, uint32_t nodes, uint32_t image_bytes)
{
    size_t items_count = slots_count * EDGE_CLIENT_ITEMS_MAX;
    size_t buffer_bytes = roundup(image_bytes, 4096);
    size_t buffers_at = roundup(sizeof(edge_client) + slots_count * sizeof(struct slot) +
                                    2 * items_count * sizeof(edge_item),
                                4096);
    uint64_t size = buffers_at + (uint64_t)(slots_count + nodes + ROUTE_SPARE) * buffer_bytes;
    edge_client *client = size > SIZE_MAX / 2
                              ? MAP_FAILED
                              : mmap(NULL, (size_t)size, PROT_READ | PROT_WRITE,
                                     MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (client == MAP_FAILED) {
        return NULL;
    }
    madvise(client, (size_t)size, MADV_NOHUGEPAGE);
    struct slot *slots = (struct slot *)(client + 1);
    client->taken_items = (edge_item *)(slots + slots_count);
    for (uint32_t i = slots_count; i-- > 0;) {
        slots[i].items = client->taken_items + items_count + i * EDGE_CLIENT_ITEMS_MAX;
        slots[i].next = client->free_slots;
        client->free_slots = &slots[i];
    }
    client->buffers = (uint8_t *)client + buffers_at;
    client->buffer_bytes = buffer_bytes;
    client->mapped_bytes = (size_t)size;
    client->image_bytes = image_bytes;
    client->nodes_wanted = nodes;
    client->process = getpid();
    client->wake_fd = client->answers_fd = -1;
    client->discovery.mdns_fd = client->discovery.resolver_fd = -1;
    pthread_mutex_init(&client->lock, NULL);
    return client;
}

static int start(edge_client *client, const edge_client_config *config)
{
    const char *bad_seed = NULL;
    /* Cameras of one model that boot together differ at least in the clock's nanoseconds. */
    client->addresses.random = monotonic_ns() ^ (uint64_t)client->process << 32;
    strcpy(client->info.message, "no node is connected yet");
    int error = edge_discovery_open(&client->discovery, config, &client->addresses, &bad_seed);
    if (bad_seed) {
        return explain(config, error,
                       "the seed \"%.130s\" is invalid: expected HOST:PORT with a name or an IPv4 "
                       "address, such as 10.0.0.2:7440",
                       bad_seed);
    }
    if (error == 0 && ((client->wake_fd = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC)) < 0 ||
                       (client->answers_fd = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC)) < 0)) {
        error = -errno;
    }
    if (error == 0) {
        error = edge_start_thread(&client->thread, edge_client_run, client);
        client->has_thread = error == 0;
    }
    return error < 0 ? explain(config, error, "cannot start: %s", edge_strerror(error)) : 0;
}

int edge_client_open(edge_client **out, const edge_client_config *config)
{
    if (!out || !config) {
        return -EINVAL;
    }
    *out = NULL;
    explain(config, 0, "%s", "");
    if (!config->bundle) {
        return explain(config, -EINVAL, "no bundle is configured: %s", ISSUE_ONE);
    }
    const struct {
        const char *name;
        uint32_t value, most;
    } limits[] = {{"slots", config->slots, EDGE_CLIENT_SLOTS_MAX},
                  {"nodes", config->nodes, EDGE_CLIENT_NODES_MAX},
                  {"image_bytes", config->image_bytes, IMAGE_BYTES_MAX},
                  {"seeds_count", config->seeds_count, config->seeds ? EDGE_CLIENT_SEEDS_MAX : 0}};
    for (size_t i = 0; i < sizeof limits / sizeof *limits; i++) {
        if (limits[i].value > limits[i].most) {
            return explain(config, -EINVAL, "%s is %u, but may be at most %u", limits[i].name,
                           limits[i].value, limits[i].most);
        }
    }
    if (config->no_discovery && config->seeds_count == 0) {
        return explain(config, -EINVAL, "without discovery, at least one seed is required");
    }
    edge_client *client =
        allocate(config->slots ? config->slots : 8, config->nodes ? config->nodes : 4,
                 config->image_bytes ? config->image_bytes : 4 << 20);
    if (!client) {
        return explain(config, -ENOMEM, "not enough memory: reduce slots or image_bytes");
    }
    int error = load_bundle(&client->identity, config);
    if (error < 0 || (error = start(client, config)) < 0) {
        edge_client_close(client);
        return error;
    }
    *out = client;
    return 0;
}

static int check_handle(const edge_client *client)
{
    return !client ? -EINVAL : client->process != getpid() ? -EDGE_E_FORKED : 0;
}

/* Returns the size of the image without padding, or 0 if a field is invalid. */
static uint64_t checked_size(const edge_request *request)
{
    if (!request || !request->model || !request->model[0] || strnlen(request->model, 256) > 255 ||
        !request->jpeg == !request->nv12 || !(request->threshold >= 0 && request->threshold <= 1)) {
        return 0;
    }
    if (request->jpeg) {
        return request->size;
    }
    uint64_t width = request->width, height = request->height, rows = height / 2 * 3;
    uint64_t stride = request->stride ? request->stride : width;
    bool is_valid = (width | height) <= UINT16_MAX && (width | height) % 2 == 0 &&
                    stride >= width && stride * rows <= SIZE_MAX / 2 &&
                    (request->size == 0 || request->size + stride - width >= stride * rows) &&
                    request->colour_space <= EDGE_COLOUR_SRGB &&
                    request->colour_range <= EDGE_RANGE_FULL;
    return is_valid ? width * rows : 0;
}

static void fill(struct slot *slot, const edge_request *request, uint8_t *buffer)
{
    struct wire_request *wire = &slot->request;
    strcpy(wire->model, request->model);
    wire->threshold = request->threshold;
    wire->limit =
        (uint16_t)MIN(request->limit ? request->limit : UINT32_MAX, EDGE_CLIENT_ITEMS_MAX);
    wire->format = request->jpeg ? EDGE_FORMAT_JPEG : EDGE_FORMAT_NV12;
    if (request->jpeg) {
        memcpy(buffer, request->jpeg, request->size);
        return;
    }
    wire->width = (uint16_t)request->width;
    wire->height = (uint16_t)request->height;
    wire->colour_space = (uint8_t)request->colour_space;
    wire->colour_range = (uint8_t)request->colour_range;
    size_t width = request->width, stride = request->stride ? request->stride : width;
    for (size_t row = 0; row < request->height / 2 * 3; row++) {
        memcpy(buffer + row * width, (const uint8_t *)request->nv12 + row * stride, width);
    }
}

int edge_client_submit(edge_client *client, const edge_request *request)
{
    int error = check_handle(client);
    uint64_t size = checked_size(request);
    if (error < 0 || size == 0 || size > client->image_bytes) {
        return error < 0 ? error : size == 0 ? -EINVAL : -EMSGSIZE;
    }
    pthread_mutex_lock(&client->lock);
    struct slot *slot = client->free_slots;
    if (!slot) {
        pthread_mutex_unlock(&client->lock);
        return -EAGAIN;
    }
    client->free_slots = slot->next;
    /* One is free, since each slot and each connection holds at most one. */
    uint32_t buffer = 0;
    while (client->buffer_holds[buffer] > 0) {
        buffer++;
    }
    client->buffer_holds[buffer] = 1;
    client->info.slots_used++;
    uint64_t id = ++client->info.submitted;
    pthread_mutex_unlock(&client->lock);

    edge_ns now = monotonic_ns();
    edge_ns deadline = request->deadline_ns ? request->deadline_ns : now + SECOND;
    *slot = (struct slot){.request = {.id = id, .image_bytes = (uint32_t)size},
                          .buffer = buffer,
                          .submitted_at = now,
                          .deadline = MIN(deadline, now + LONGEST_BUDGET),
                          .answer.tag = request->tag,
                          .items = slot->items};
    fill(slot, request, client->buffers + buffer * client->buffer_bytes);
    pthread_mutex_lock(&client->lock);
    edge_queue_push(&client->submitted, slot);
    pthread_mutex_unlock(&client->lock);
    eventfd_write(client->wake_fd, 1);
    return 0;
}

int edge_client_take(edge_client *client, edge_answer *answers, uint32_t n)
{
    int count = answers ? check_handle(client) : -EINVAL;
    if (count < 0) {
        return count;
    }
    edge_item *items = client->taken_items;
    pthread_mutex_lock(&client->lock);
    for (struct slot *slot; (uint32_t)count < n && (slot = client->ended.first); count++) {
        edge_queue_remove(&client->ended, slot);
        answers[count] = slot->answer;
        answers[count].items = memcpy(items, slot->items, slot->answer.count * sizeof *items);
        items += slot->answer.count;
        slot->next = client->free_slots;
        client->free_slots = slot;
        client->info.slots_used--;
    }
    if (count > 0 && !client->ended.first) {
        eventfd_read(client->answers_fd, &(eventfd_t){0});
    }
    pthread_mutex_unlock(&client->lock);
    return count;
}

int edge_client_fd(edge_client *client)
{
    int error = check_handle(client);
    return error < 0 ? error : client->answers_fd;
}

int edge_client_wait(edge_client *client, edge_ns timeout)
{
    struct pollfd answers = {.fd = edge_client_fd(client), .events = POLLIN};
    struct timespec span = as_timespec(timeout);
    return answers.fd < 0 ? answers.fd
                          : ppoll(&answers, 1, timeout == NEVER ? NULL : &span, NULL) > 0;
}

int edge_client_get_info(edge_client *client, edge_client_info *info)
{
    int error = info ? check_handle(client) : -EINVAL;
    if (error == 0) {
        pthread_mutex_lock(&client->lock);
        *info = client->info;
        pthread_mutex_unlock(&client->lock);
    }
    return error;
}

const char *edge_status_name(uint32_t status)
{
    static const char names[][9] = {"ok",       "busy",    "late",    "limited",
                                    "no_model", "loading", "invalid", "failed"};
    return status == EDGE_STATUS_NO_NODE ? "no_node" : names[MIN(status, EDGE_STATUS_FAILED)];
}

void edge_client_close(edge_client *client)
{
    if (check_handle(client) < 0) {
        return;
    }
    if (client->has_thread) {
        pthread_mutex_lock(&client->lock);
        client->is_closing = true;
        pthread_mutex_unlock(&client->lock);
        eventfd_write(client->wake_fd, 1);
        pthread_join(client->thread, NULL);
    }
    if (client->wake_fd >= 0) {
        close(client->wake_fd);
    }
    if (client->answers_fd >= 0) {
        close(client->answers_fd);
    }
    edge_discovery_close(&client->discovery);
    edge_tls_unload(&client->identity);
    pthread_mutex_destroy(&client->lock);
    munmap(client, client->mapped_bytes);
}

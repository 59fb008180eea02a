/* client.c - the functions of client.h other than submit(), which run on the caller's threads. */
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
    for (int i = 0; i < DISCOVERY_FDS; i++) {
        client->discovery.fds[i] = -1;
    }
    pthread_mutex_init(&client->lock, NULL);
    return client;
}

static int start(edge_client *client, const edge_client_config *config)
{
    const char *bad_seed = NULL;
    /* Cameras of one model that boot together differ at least in the clock's nanoseconds. */
    client->addresses.random = monotonic_ns() ^ (uint64_t)client->process << 32;
    strcpy(client->info.message, "no node is connected yet");
    client->last_id =
        monotonic_ns(); /* or a camera would take a new process's frames for repeats */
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

int edge_check_handle(const edge_client *client)
{
    return !client ? -EINVAL : client->process != getpid() ? -EDGE_E_FORKED : 0;
}

int edge_client_take(edge_client *client, edge_answer *answers, uint32_t n)
{
    return edge_client_take_with(client, answers, NULL, n);
}

int edge_client_take_with(edge_client *client, edge_answer *answers, edge_answer_details *details,
                          uint32_t n)
{
    int count = answers ? edge_check_handle(client) : -EINVAL;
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
        if (details) {
            details[count] = slot->details;
        }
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

int edge_client_take_measurements(edge_client *client, edge_measurements *measurements, uint32_t n)
{
    int count = measurements ? edge_check_handle(client) : -EINVAL;
    if (count < 0) {
        return count;
    }
    pthread_mutex_lock(&client->lock);
    while ((uint32_t)count < n && client->measurements_taken < client->measurements_added) {
        uint64_t index = client->measurements_taken++ % EDGE_CLIENT_MEASUREMENTS_MAX;
        const edge_measurements *record = &client->measurements[index];
        size_t size = offsetof(edge_measurements, items) + record->items_count * sizeof(edge_value);
        memcpy(&measurements[count++], record, size);
    }
    pthread_mutex_unlock(&client->lock);
    return count;
}

int edge_client_fd(edge_client *client)
{
    int error = edge_check_handle(client);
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
    int error = info ? edge_check_handle(client) : -EINVAL;
    if (error == 0) {
        pthread_mutex_lock(&client->lock);
        *info = client->info;
        pthread_mutex_unlock(&client->lock);
    }
    return error;
}

int edge_client_get_uplink(edge_client *client, edge_client_uplink *uplink)
{
    int error = uplink ? edge_check_handle(client) : -EINVAL;
    if (error == 0) {
        pthread_mutex_lock(&client->lock);
        *uplink = client->uplink_info;
        uint32_t image_bytes = MAX(client->last_image_bytes, 1);
        pthread_mutex_unlock(&client->lock);
        uplink->frames_per_second = (float)uplink->bytes_per_second / (float)image_bytes;
    }
    return error;
}

const char *edge_status_name(uint32_t status)
{
    static const char names[][10] = {"ok",      "busy",    "late",   "limited",  "no_model",
                                     "loading", "invalid", "failed", "no_camera"};
    if (status == EDGE_STATUS_NO_NODE) {
        return "no_node";
    }
    return names[status <= EDGE_STATUS_NO_CAMERA ? status : EDGE_STATUS_FAILED];
}

void edge_client_close(edge_client *client)
{
    if (edge_check_handle(client) < 0) {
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

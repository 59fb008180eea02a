/* The contracts of client.h, against mock nodes. A mock that is not being read is a frozen node. */
#include "mock_node.h"

#include <errno.h>
#include <pthread.h>
#include <sys/wait.h>

#define BLOCK(label) "-----BEGIN " label "-----\n-----END " label "-----\n"
#define LONG (30 * SECOND)

static char bundle[] = "/tmp/edge-client-test-XXXXXX";
static char message[EDGE_CLIENT_MESSAGE_BYTES];
static edge_client *client;
static struct mock a, b;

static int open_client(const char *seed, uint32_t slots)
{
    return edge_client_open(&client, &(edge_client_config){.bundle = bundle,
                                                           .seeds = &seed,
                                                           .seeds_count = 1,
                                                           .no_discovery = 1,
                                                           .slots = slots,
                                                           .image_bytes = 9 << 20,
                                                           .error = message});
}

static edge_client_info wait_for_nodes(uint32_t count)
{
    edge_client_info info;
    while (edge_client_get_info(client, &info) == 0 && info.nodes != count) {
        usleep(1000);
    }
    return info;
}

static void connect_a(uint32_t slots)
{
    CHECK_EQ(open_client(a.seed, slots), 0);
    mock_welcome(&a, 'a');
    wait_for_nodes(1);
}

static void introduce_b(char name)
{
    uint8_t peers[7] = {1, 127, 0, 0, 1};
    memcpy(peers + 5, &b.port, 2);
    mock_send(&a, WIRE_NODES, peers, sizeof peers);
    mock_welcome(&b, name);
}

static int submit(uint64_t tag, const void *jpeg, size_t size, edge_ns budget)
{
    edge_request request = {
        .model = "m", .jpeg = jpeg, .size = size, .tag = tag, .deadline_ns = now_ns() + budget};
    return edge_client_submit(client, &request);
}

static edge_answer expect(uint64_t tag, uint32_t status)
{
    edge_answer answer;
    CHECK_EQ(edge_client_wait(client, UINT64_MAX), 1);
    CHECK_EQ(edge_client_take(client, &answer, 1), 1);
    CHECK_EQ(answer.status, status);
    CHECK_EQ(answer.tag, tag);
    return answer;
}

static void serve(struct mock *mock, uint8_t status)
{
    CHECK(mock_read(mock));
    mock_answer(mock, status);
}

static void test_invalid_arguments(void)
{
    const char *seeds[] = {"",        "a",         "a:",           ":1",      "a:0",
                           "a:65536", "a:1x",      "a:-1",         "[::1]:1", "a b:1",
                           "1.2.3:1", "0.0.0.0:1", "a:4294967297", NULL};
    for (size_t i = 0; i < sizeof seeds / sizeof *seeds; i++) {
        CHECK(open_client(seeds[i], 0) == -EINVAL && strstr(message, "HOST:PORT"));
    }
    CHECK(open_client(a.seed, 257) == -EINVAL && strstr(message, "slots"));
    CHECK_EQ(open_client(a.seed, 0), 0);
    const edge_request requests[] = {
        {.jpeg = "j", .size = 1},
        {.model = "m", .size = 1},
        {.model = "m", .jpeg = "j"},
        {.model = "m", .jpeg = "j", .nv12 = "n", .size = 1},
        {.model = "m", .jpeg = "j", .size = 1, .threshold = 2},
        {.model = "m", .nv12 = "n", .width = 3, .height = 2},
        {.model = "m", .nv12 = "n", .width = 65536, .height = 2},
        {.model = "m", .nv12 = "n", .width = 4, .height = 2, .stride = 2},
        {.model = "m", .nv12 = "n", .width = 4, .height = 2, .size = 11}};
    for (size_t i = 0; i < sizeof requests / sizeof *requests; i++) {
        CHECK_EQ(edge_client_submit(client, &requests[i]), -EINVAL);
    }
    CHECK_EQ(submit(0, "j", 10 << 20, LONG), -EMSGSIZE);
    CHECK_EQ(edge_client_take(NULL, &(edge_answer){0}, 1), -EINVAL);
    CHECK_EQ(submit(0, "j", 1, LONG), 0); /* close() discards it */
}

static void test_results_and_slots(void)
{
    connect_a(1);
    edge_request request = {
        .model = "m", .nv12 = "ab.cd.ef", .width = 2, .height = 2, .stride = 3, .size = 8};
    request.deadline_ns = UINT64_MAX;
    CHECK_EQ(edge_client_submit(client, &request), 0);
    CHECK_EQ(submit(1, "j", 1, LONG), -EAGAIN);
    struct pollfd ready = {.fd = edge_client_fd(client), .events = POLLIN};
    CHECK_EQ(poll(&ready, 1, 0), 0);
    serve(&a, EDGE_STATUS_OK);
    mock_answer(&a, EDGE_STATUS_FAILED); /* a duplicate */
    CHECK(a.image_bytes == 6 && memcmp(a.image, "abcdef", 6) == 0);
    CHECK_EQ(poll(&ready, 1, -1), 1);
    edge_answer answer = expect(0, EDGE_STATUS_OK);
    CHECK(answer.count == 1 && answer.node_ns == 7000 && strcmp(answer.node, "a") == 0);
    CHECK_EQ(poll(&ready, 1, 0), 0);
    CHECK_EQ(submit(1, "j", 1, LONG), 0);
    serve(&a, EDGE_STATUS_LOADING);
    serve(&a, EDGE_STATUS_NO_MODEL);
    CHECK(strcmp(answer.items[0].label, "x") == 0);
    CHECK(strcmp(expect(1, EDGE_STATUS_NO_MODEL).message, "m") == 0);
    static const uint8_t large[(8 << 20) + 1];
    CHECK_EQ(submit(2, large, sizeof large, LONG), 0);
    CHECK(strstr(expect(2, EDGE_STATUS_INVALID).message, "at most"));
    CHECK_EQ(submit(3, "j", 1, 0), 0);
    CHECK(strstr(expect(3, EDGE_STATUS_LATE).message, "CLOCK_MONOTONIC"));
}

static void test_options(void)
{
    connect_a(0);
    edge_request request = {
        .model = "m", .nv12 = "ab.cd", .width = 2, .height = 2, .stride = 3, .size = 5};
    request.deadline_ns = UINT64_MAX;
    edge_rectangle box = {0, 0, 1, 1};
    const edge_request_options invalid[] = {
        {.chroma = "ef", .chroma_stride = 1},
        {.chroma = "ef", .reserved[8] = 1},
        {.chroma = "ef", .rectangles_count = 1},
        {.chroma = "ef", .rectangles = &box, .rectangles_count = EDGE_CLIENT_RECTANGLES_MAX + 1},
        {.chroma = "ef", .rectangles = &box, .rectangles_count = 1, .tiles = 1},
        {.chroma = NULL}};
    for (size_t i = 0; i < sizeof invalid / sizeof *invalid; i++) {
        CHECK_EQ(edge_client_submit_with(client, &request, &invalid[i]), -EINVAL);
    }

    edge_request_options options = {.chroma = "ef"};
    CHECK_EQ(edge_client_submit_with(client, &request, &options), 0);
    serve(&a, EDGE_STATUS_OK);
    CHECK(a.image_bytes == 6 && memcmp(a.image, "abcdef", 6) == 0);
    edge_answer answer;
    edge_answer_details details = {.width = 1};
    CHECK_EQ(edge_client_wait(client, LONG), 1);
    CHECK_EQ(edge_client_take_with(client, &answer, &details, 1), 1);
    CHECK(answer.status == EDGE_STATUS_OK && details.width == 0);

    options.tiles = 1; /* which this node would ignore */
    CHECK_EQ(edge_client_submit_with(client, &request, &options), 0);
    CHECK(strstr(expect(0, EDGE_STATUS_INVALID).message, "upgrade"));
}

static void test_the_newest_measurements_are_kept(void)
{
    connect_a(0);
    enum { SENT = EDGE_CLIENT_MEASUREMENTS_MAX + 3 };
    for (uint8_t sequence = 1; sequence <= SENT; sequence++) {
        mock_measurements(&a, sequence);
    }
    CHECK_EQ(submit(1, "j", 1, LONG), 0);
    serve(&a, EDGE_STATUS_OK);
    expect(1, EDGE_STATUS_OK);

    static edge_measurements records[SENT];
    CHECK_EQ(edge_client_take_measurements(client, records, SENT), EDGE_CLIENT_MEASUREMENTS_MAX);
    CHECK(records[0].frame_sequence == 4 && records[SENT - 4].frame_sequence == SENT);
    CHECK_EQ(edge_client_take_measurements(client, records, SENT), 0);
}

/* Returns once the client has read all that the node has sent so far. */
static void synchronise(void)
{
    CHECK_EQ(submit(9, "j", 1, LONG), 0);
    serve(&a, EDGE_STATUS_OK);
    expect(9, EDGE_STATUS_OK);
}

static void test_detections(void)
{
    connect_a(0);
    mock_send(&a, WIRE_FEATURES, (uint8_t[]){1}, 1); /* as release 0.10 */
    synchronise();
    static edge_detection items[EDGE_CLIENT_ITEMS_MAX + 1];
    memset(items, 'x', sizeof items); /* so no label is terminated */
    edge_request bare = {.deadline_ns = UINT64_MAX};
    const edge_detection_list invalid[] = {{.count = 0},
                                           {.width = 1},
                                           {.width = 65536, .height = 1},
                                           {.count = 1, .width = 1, .height = 1},
                                           {.width = 1, .height = 1, .reserved[4] = 1}};
    for (size_t i = 0; i < sizeof invalid / sizeof *invalid; i++) {
        CHECK_EQ(edge_client_submit_detections(client, &bare, NULL, &invalid[i]), -EINVAL);
    }
    edge_detection_list list = {.width = 640, .height = 360};
    edge_request with_model = {.model = "m"};
    CHECK_EQ(edge_client_submit_detections(client, &with_model, NULL, &list), -EINVAL);
    CHECK_EQ(edge_client_submit_detections(client, &bare, NULL, NULL), -EINVAL);

    CHECK_EQ(edge_client_submit_detections(client, &bare, NULL, &list), 0);
    CHECK(strstr(expect(0, EDGE_STATUS_INVALID).message, "takes no detections"));
    edge_request with_image = {.jpeg = "j", .size = 1, .deadline_ns = UINT64_MAX};
    CHECK_EQ(edge_client_submit_detections(client, &with_image, NULL, &list), 0);
    serve(&a, EDGE_STATUS_OK);
    expect(0, EDGE_STATUS_OK);

    mock_send(&a, WIRE_FEATURES, (uint8_t[]){3}, 1);
    synchronise();
    list.items = items;
    list.count = EDGE_CLIENT_ITEMS_MAX + 1;
    CHECK_EQ(edge_client_submit_detections(client, &bare, NULL, &list), 0);
    serve(&a, EDGE_STATUS_OK);
    expect(0, EDGE_STATUS_OK);
    CHECK(a.image_bytes == 0 && a.options_bytes == 20 + 256 * (23 + WIRE_LABEL_MAX));
    CHECK(memcmp(a.options + 14, (uint8_t[]){2, 128, 1, 104, 1, 0}, 6) == 0);
}

static void test_changes_refer_to_the_last_measurements(void)
{
    connect_a(0);
    mock_send(&a, WIRE_CHANGES, (uint8_t[]){0, 7, 1}, 3); /* of nothing */
    mock_measurements(&a, 2);
    mock_send(&a, WIRE_CHANGES, (uint8_t[]){0, 6, 1}, 3);
    mock_send(&a, WIRE_CHANGES, (uint8_t[]){0, 7, 3}, 3);
    mock_send(&a, WIRE_CHANGES, (uint8_t[]){0, 28, 4}, 3); /* beyond their end */
    synchronise();

    static edge_measurements records[5];
    CHECK_EQ(edge_client_take_measurements(client, records, 5), 3);
    CHECK(records[1].frame_sequence == 0x102 && records[2].frame_sequence == 0x103);
}

static void test_reconnection(void)
{
    char name[32];
    snprintf(name, sizeof name, "localhost:%u", ntohs(a.port));
    CHECK_EQ(open_client(name, 0), 0);
    CHECK_EQ(submit(1, "j", 1, LONG), 0);
    close(accept(a.listener, NULL, NULL));
    while (!strstr(wait_for_nodes(0).message, "earlier release")) {
        usleep(1000);
    }
    CHECK_EQ(submit(2, "j", 1, 100 * MS), 0);
    CHECK(strstr(expect(2, EDGE_STATUS_NO_NODE).message, a.seed));
    mock_welcome(&a, 'a');
    CHECK(mock_read(&a));
    mock_send(&a, WIRE_ANSWER, "short", 5);
    CHECK(!mock_read(&a));
    mock_welcome(&a, 'a');
    serve(&a, EDGE_STATUS_OK);
    expect(1, EDGE_STATUS_OK);
}

enum { FREEZE = -1, REVOKE = -2 };

/* Node a answers its request with `status`, or one of the above happens to it. */
static void check_failover(int status)
{
    connect_a(0);
    CHECK_EQ(submit(1, "j", 1, LONG), 0);
    CHECK(mock_read(&a));
    introduce_b('b');
    wait_for_nodes(2);
    if (status == REVOKE) {
        mock_send(&b, WIRE_REVOCATIONS, &a.port, 2);
        CHECK(!mock_read(&a));
    } else if (status != FREEZE) {
        mock_answer(&a, (uint8_t)status);
    }
    serve(&b, EDGE_STATUS_OK);
    CHECK(strcmp(expect(1, EDGE_STATUS_OK).node, "b") == 0);
    mock_answer(&a, EDGE_STATUS_OK);
    CHECK_EQ(edge_client_wait(client, 20 * MS), 0);
}

static void test_a_busy_node(void)
{
    check_failover(EDGE_STATUS_BUSY);
}

static void test_a_frozen_node(void)
{
    check_failover(FREEZE);
}

static void test_a_revoked_node(void)
{
    check_failover(REVOKE);
}

static void test_one_connection_per_node(void)
{
    connect_a(0);
    introduce_b('a');
    CHECK(!mock_read(&b));
}

static void test_a_request_that_ends_half_written(void)
{
    static uint8_t image[1 << 20]; /* more than the sockets buffer */
    connect_a(1);
    for (uint8_t value = 1; value <= 2; value++) {
        memset(image, value, sizeof image);
        CHECK_EQ(submit(value, image, sizeof image, LONG), 0);
        if (value == 1) { /* a stops reading within the image, and b answers instead */
            CHECK(mock_await_request(&a));
            introduce_b('b');
            serve(&b, EDGE_STATUS_OK);
            expect(1, EDGE_STATUS_OK);
            shutdown(b.fd, SHUT_RDWR);
        }
    }
    for (uint8_t value = 1; value <= 2; value++) {
        memset(image, value, sizeof image);
        serve(&a, EDGE_STATUS_OK);
        CHECK(a.image_bytes == sizeof image && memcmp(a.image, image, sizeof image) == 0);
    }
    expect(2, EDGE_STATUS_OK);
}

enum { SUBMITTERS = 3, EACH = 300 };

static void *submit_many(void *first)
{
    for (uintptr_t tag = (uintptr_t)first; tag < (uintptr_t)first + EACH; tag++) {
        while (submit(tag, "j", 1, tag % 8 * MS / 4) == -EAGAIN) {
            usleep(100);
        }
    }
    return NULL;
}

static void *serve_all(void *unused)
{
    for (uint8_t status = 0; mock_read(&a); status++) {
        mock_answer(&a, status % 9);
    }
    return unused;
}

static void test_each_request_ends_once(void)
{
    connect_a(4);
    pthread_t threads[SUBMITTERS + 1];
    for (uintptr_t i = 0; i <= SUBMITTERS; i++) {
        void *(*run)(void *) = i < SUBMITTERS ? submit_many : serve_all;
        CHECK_EQ(pthread_create(&threads[i], NULL, run, (void *)(i * EACH)), 0);
    }
    static bool has_ended[SUBMITTERS * EACH];
    for (int taken = 0; taken < SUBMITTERS * EACH;) {
        edge_answer answers[3];
        CHECK_EQ(edge_client_wait(client, LONG), 1);
        for (int i = edge_client_take(client, answers, 3); i-- > 0; taken++) {
            CHECK(!has_ended[answers[i].tag]);
            has_ended[answers[i].tag] = true;
        }
    }
    edge_client_info info;
    CHECK_EQ(edge_client_get_info(client, &info), 0);
    CHECK(info.slots_used == 0 && info.succeeded + info.failed == SUBMITTERS * EACH);
    shutdown(a.fd, SHUT_RDWR);
    for (int i = 0; i <= SUBMITTERS; i++) {
        pthread_join(threads[i], NULL);
    }
}

static void test_fork(void)
{
    connect_a(0);
    int status;
    pid_t child = fork();
    if (child == 0) {
        edge_client_close(client);
        _exit(submit(0, "j", 1, LONG) != -EDGE_E_FORKED);
    }
    CHECK(waitpid(child, &status, 0) == child && status == 0);
}

int main(void)
{
    FILE *file = fdopen(mkstemp(bundle), "w");
    fputs(BLOCK("CERTIFICATE") BLOCK("PRIVATE KEY") BLOCK("CERTIFICATE") BLOCK("X509 CRL"), file);
    fclose(file);
    void (*tests[])(void) = {test_fork,
                             test_invalid_arguments,
                             test_results_and_slots,
                             test_options,
                             test_the_newest_measurements_are_kept,
                             test_detections,
                             test_changes_refer_to_the_last_measurements,
                             test_reconnection,
                             test_a_busy_node,
                             test_a_frozen_node,
                             test_a_revoked_node,
                             test_one_connection_per_node,
                             test_a_request_that_ends_half_written,
                             test_each_request_ends_once};
    for (size_t i = 0; i < sizeof tests / sizeof *tests; i++) {
        fprintf(stderr, "test %zu\n", i);
        a = mock_listen();
        b = mock_listen();
        tests[i]();
        edge_client_close(client);
        mock_close(&a);
        mock_close(&b);
    }
    return unlink(bundle);
}

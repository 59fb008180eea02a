/* The measurement of the uplink, and the order in which requests are sent, on a simulated clock. */
#include "../../tests/check.h"
#include "../src/state.h"

enum { SLOW = 250000, FAST = 100000000, IMAGE = 100000 };

static edge_ns now = 100 * SECOND;

/* Uploads `bytes` at `rate` bytes per second. */
static void upload(struct uplink *uplink, uint64_t bytes, uint64_t rate)
{
    edge_uplink_observe(uplink, 0, bytes, now);
    while (bytes > 0) {
        uint64_t delivered = MIN(bytes, rate * UPLINK_POLL / SECOND);
        bytes -= delivered;
        now += UPLINK_POLL;
        edge_uplink_observe(uplink, delivered, bytes, now);
    }
}

static bool is_near(uint64_t value, uint64_t expected)
{
    return value > expected * 9 / 10 && value < expected * 11 / 10;
}

static enum uplink_arrival predict(const struct uplink *uplink, edge_ns age, edge_ns budget)
{
    return edge_uplink_predict(uplink, IMAGE, now - age, now - age + budget, now);
}

static void test_the_rate_follows_the_uplink(void)
{
    struct uplink uplink = {0};
    upload(&uplink, 2000, SLOW);
    CHECK_EQ(edge_uplink_rate(&uplink), 0);
    upload(&uplink, IMAGE, FAST);
    CHECK(edge_uplink_rate(&uplink) >= IMAGE * SECOND / UPLINK_POLL);
    for (int i = 0; i < 4; i++) {
        upload(&uplink, IMAGE, SLOW);
        now += 300 * MS; /* idle time does not count */
    }
    CHECK(is_near(edge_uplink_rate(&uplink), SLOW));
    for (int i = 0; i < 8; i++) {
        upload(&uplink, IMAGE, 10 * SLOW);
    }
    CHECK(is_near(edge_uplink_rate(&uplink), 10 * SLOW));
}

static void test_predictions(void)
{
    struct uplink uplink = {0};
    CHECK_EQ(predict(&uplink, 0, MS), UPLINK_EARLY); /* nothing is known */
    upload(&uplink, IMAGE, SLOW);                    /* 400 ms */
    CHECK_EQ(predict(&uplink, 0, 20 * SECOND), UPLINK_EARLY);
    CHECK_EQ(predict(&uplink, 500 * MS, SECOND), UPLINK_IN_TIME);
    CHECK_EQ(predict(&uplink, 600 * MS, SECOND), UPLINK_TOO_LATE);
    uplink.backlog = IMAGE;
    CHECK_EQ(predict(&uplink, 200 * MS, SECOND), UPLINK_TOO_LATE);

    uplink.backlog = 0;
    CHECK_EQ(predict(&uplink, 0, 300 * MS), UPLINK_TOO_LATE);
    now += SECOND; /* the uplink may have recovered, which only an upload can show */
    CHECK_EQ(predict(&uplink, 0, 300 * MS), UPLINK_EARLY);
}

static void test_one_upload_at_a_time(void)
{
    struct uplink uplink = {.backlog = IMAGE};
    CHECK(!edge_uplink_has_room(&uplink, 0, now));
    uplink.backlog = 0;
    upload(&uplink, IMAGE, SLOW);
    CHECK(edge_uplink_has_room(&uplink, 0, now));
    uplink.backlog = SLOW / 10;
    CHECK(!edge_uplink_has_room(&uplink, MS, now));
    CHECK(edge_uplink_has_room(&uplink, 100 * MS, now)); /* those bytes have left already */
    edge_uplink_observe(&uplink, 0, uplink.backlog, now + 200 * MS);
    CHECK(!edge_uplink_has_room(&uplink, 100 * MS, now + 200 * MS));
}

static void test_pauses_that_are_not_the_uplinks(void)
{
    struct uplink uplink = {0};
    upload(&uplink, IMAGE, FAST);
    uint64_t rate = edge_uplink_rate(&uplink);

    edge_uplink_observe(&uplink, 0, IMAGE, now);
    for (int i = 0; i < 20; i++) { /* a node freezes, while another one receives pings */
        now += 10 * MS;
        edge_uplink_observe(&uplink, 27, IMAGE, now);
    }
    edge_uplink_observe(&uplink, 0, 0, now);
    CHECK_EQ(edge_uplink_rate(&uplink), rate);

    edge_uplink_observe(&uplink, 0, IMAGE, now);
    now += 500 * MS; /* the thread is not scheduled */
    edge_uplink_observe(&uplink, IMAGE, 0, now);
    CHECK(is_near(edge_uplink_rate(&uplink), rate));
}

/* Moves the images of all connections through one simulated uplink. A node answers as soon as an
 * image has arrived. Returns the number of concurrent uploads. */
static uint32_t transfer(edge_client *client, uint32_t nodes)
{
    uint32_t uploads = 0;
    for (uint32_t i = 0; i < nodes; i++) {
        struct link *link = &client->links[i];
        if (client->route.nodes[i].in_flight > 0 && !link->attempts[0].is_started) {
            link->attempts[0].is_started = true;
            link->image_at = 0;
            link->image_end = IMAGE;
        }
        uploads += link->image_at < link->image_end;
    }

    for (struct link *link = client->links; link < client->links + nodes; link++) {
        if (link->image_at == link->image_end) {
            continue;
        }
        size_t bytes = MIN(link->image_end - link->image_at, SLOW * UPLINK_POLL / SECOND / uploads);
        link->image_at += bytes;
        link->stream.sent += bytes;
        if (link->image_at == link->image_end) {
            struct slot *slot = link->attempts[0].slot;
            edge_attempt_remove(client, link, 0);
            if (slot) {
                slot->answer.status = EDGE_STATUS_OK;
                edge_slot_end(client, slot, now);
            }
        }
    }
    return uploads;
}

enum { REQUESTS = 75 };
static struct slot slots[REQUESTS];

/* Submits an image every `interval`, until all have ended. Returns the client's final state. */
static const edge_client *run(uint32_t nodes, edge_ns interval, edge_ns budget, const char *model)
{
    static edge_client client;
    static struct address address;
    memset(&client, 0, sizeof client);
    client.answers_fd = -1;
    pthread_mutex_init(&client.lock, NULL);
    for (uint32_t i = 0; i < nodes; i++) {
        client.links[i].state = LINK_READY;
        client.links[i].address = &address;
        client.links[i].stream.fd = -1;
        client.links[i].image_bytes_max = IMAGE;
        client.links[i].takes_options = true;
        client.route.nodes[i].capacity = 8;
    }

    edge_ns due = now, wake = NEVER;
    for (uint32_t submitted = 0; submitted < REQUESTS || client.open.first; now += UPLINK_POLL) {
        for (; submitted < REQUESTS && due <= now; due += interval) {
            slots[submitted] = (struct slot){.request = {.id = submitted, .image_bytes = IMAGE},
                                             .submitted_at = now,
                                             .deadline = now + budget};
            strcpy(slots[submitted].request.model, model);
            edge_queue_push(&client.open, &slots[submitted++]);
        }
        edge_dispatch(&client, now, &wake);
        CHECK(transfer(&client, nodes) <= 2);
    }
    return &client;
}

/* The uplink carries 2.5 of 5 images per second. */
static void test_a_slow_uplink_carries_the_newest_images(void)
{
    for (uint32_t nodes = 1; nodes <= 4; nodes++) {
        const edge_client *client = run(nodes, 200 * MS, SECOND, "m");
        CHECK(client->info.succeeded >= REQUESTS / 2);
        CHECK_EQ(client->uplink_info.unsent, client->info.failed);
        for (int i = 0; i < REQUESTS - 2; i++) {
            const edge_answer *answer = &slots[i].answer;
            CHECK(answer->status == EDGE_STATUS_OK ? answer->latency_ns < 650 * MS
                                                   : strstr(answer->message, "uplink") != NULL);
        }
    }
}

static void test_requests_with_enough_time_are_all_sent_in_order(void)
{
    CHECK_EQ(run(2, 300 * MS, 60 * SECOND, "m")->info.succeeded, REQUESTS);
    for (int i = 1; i < REQUESTS; i++) {
        CHECK(slots[i].submitted_at + slots[i].answer.latency_ns >
              slots[i - 1].submitted_at + slots[i - 1].answer.latency_ns);
    }
}

static void test_a_camera_gets_no_frame_after_a_newer_one(void)
{
    CHECK(run(1, 200 * MS, 20 * SECOND, "")->uplink_info.unsent > 0);
    edge_ns previous_end = 0;
    for (const struct slot *slot = slots; slot < slots + REQUESTS; slot++) {
        if (slot->answer.status == EDGE_STATUS_OK) {
            CHECK(slot->submitted_at + slot->answer.latency_ns > previous_end);
            previous_end = slot->submitted_at + slot->answer.latency_ns;
        }
    }
}

int main(void)
{
    test_the_rate_follows_the_uplink();
    test_predictions();
    test_one_upload_at_a_time();
    test_pauses_that_are_not_the_uplinks();
    test_a_slow_uplink_carries_the_newest_images();
    test_requests_with_enough_time_are_all_sent_in_order();
    test_a_camera_gets_no_frame_after_a_newer_one();
    return 0;
}

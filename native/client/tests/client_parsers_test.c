/* The parsers of node messages, multicast DNS and bundles. */
#include "../../tests/check.h"
#include "../src/bundle.h"
#include "../src/mdns.h"
#include "../src/wire.h"

#include <errno.h>

#define BYTES(text) (const uint8_t *)(text), sizeof(text) - 1

static void test_answer(void)
{
    char data[] = "\0\0\0\53\7"
                  "\0\0\0\0\0\0\1\2\0\0\0\3\350\0\0\5\0\1"
                  "\77\0\0\0\77\200\0\0\100\0\0\0\100\100\0\0\100\200\0\0\0\7\1\n";
    struct wire_message message;
    for (size_t size = 0; size < sizeof data - 1; size++) {
        CHECK_EQ(edge_wire_parse((uint8_t *)data, size, &message), 0);
    }
    CHECK_EQ(edge_wire_parse(BYTES(data), &message), sizeof data - 1);
    CHECK(message.id == 258 && message.answer.node_ns == MS && message.answer.total == 5);
    edge_item item;
    edge_wire_item(&message.rest, &item);
    CHECK(item.score == 0.5f && item.x1 == 1 && item.y1 == 2 && item.x2 == 3 && item.y2 == 4);
    CHECK(item.class_index == 7 && strcmp(item.label, " ") == 0);
    data[22] = 2; /* one item more than there is */
    CHECK_EQ(edge_wire_parse(BYTES(data), &message), -EBADMSG);
    data[22] = 1;
    data[27] = 0x7f; /* an infinite x1 */
    CHECK_EQ(edge_wire_parse(BYTES(data), &message), -EBADMSG);
    data[13] = 99;
    CHECK(edge_wire_parse(BYTES(data), &message) > 0);
    CHECK(message.answer.status == EDGE_STATUS_FAILED && message.answer.count == 0);
}

static void test_other_messages(void)
{
    struct wire_message message;
    CHECK_EQ(edge_wire_parse(BYTES("\0\0\0\16\1\0\2\0\40\0\1\0\0\2n1++"), &message), 18);
    CHECK(message.welcome.in_flight == 32 && message.welcome.image_bytes == 65536);
    CHECK(strcmp(message.welcome.node, "n1") == 0);
    CHECK_EQ(edge_wire_parse(BYTES("\0\0\0\10\3\1\12\0\0\2\35\20"), &message), 12);
    CHECK(message.peers[0].ip == 0x0a000002 && message.peers[0].port == 7440);
    CHECK_EQ(edge_wire_parse(BYTES("\0\0\0\2\377?"), &message), 6);
    CHECK_EQ(edge_wire_parse(BYTES("\0\0\0\0"), &message), -EBADMSG);
    CHECK_EQ(edge_wire_parse(BYTES("\0\1\0\1"), &message), -EBADMSG);
}

static void test_request(void)
{
    uint8_t data[512];
    struct wire_request request = {
        9, 256, 4, 2, 3, EDGE_FORMAT_NV12, 1, 2, 0.5f, "m", .captured_at = 5 * MS};
    const char expected[] = "\0\0\1\34\6\0\0\0\0\0\0\0\11\0\0\3\350\4\1\2\0\4\0\2\0\3\77\0\0\0\1m";
    CHECK_EQ(edge_wire_request(data, &request, MS), sizeof expected - 1);
    CHECK(memcmp(data, BYTES(expected)) == 0);

    request.rectangles_count = 1;
    request.rectangles[0] = (struct wire_rectangle){1, 2, 3, 260};
    const char options[] = "\0\0\1\64\10\0\26\0\0\0\0\0\114\113\100\0\0\7\320\0\1"
                           "\0\1\0\2\0\3\1\4";
    size_t fields_bytes = sizeof expected - 6;
    CHECK_EQ(edge_wire_request_with_options(data, &request, MS, 7 * MS),
             sizeof options - 1 + fields_bytes);
    CHECK(memcmp(data, BYTES(options)) == 0);
    CHECK(memcmp(data + sizeof options - 1, expected + 5, fields_bytes) == 0);
}

static void test_measurements(void)
{
    char data[] = "\0\0\0\73\11\0\0\0\0\0\0\0\3\0\0\0\0\0\0\0\4\0\0\0\5\1\1a\1c\0\0\0\2\1"
                  "\7line.in\2\0\377\377\377\377\377\377\377\376\300\0\0\0\0\0\0\0\1\33";
    struct wire_message message;
    CHECK_EQ(edge_wire_parse(BYTES(data), &message), sizeof data - 1);
    static edge_measurements record;
    edge_wire_measurements(&message.rest, &record);
    CHECK(record.frame_sequence == 3 && record.capture_mono_ns == 4 && record.frame_epoch == 5);
    CHECK(record.state == EDGE_RESULT_LATE && record.count == 2 && record.items_count == 1);
    CHECK(strcmp(record.application, "a") == 0 && strcmp(record.camera, "c") == 0);
    const edge_value *value = edge_measurements_find(&record, "line.in");
    CHECK(value && value->type == EDGE_VALUE_INTEGER && value->integer == -2);
    CHECK(value->number == -2.0 && strcmp(value->text, " ") == 0);

    data[34] = 2; /* one value more than there is */
    CHECK_EQ(edge_wire_parse(BYTES(data), &message), -EBADMSG);
}

static void test_mdns(void)
{
    char data[] = "\0\0\204\0\0\0\0\4\0\0\0\0"
                  "\1n\0\0\20\0\1\0\0\0\0\0\16\5cl=ab\7cp=7440"    /* TXT of n */
                  "\300\14\0\41\0\1\0\0\0\0\0\11\0\0\0\0\0\0\1H\0" /* SRV of n: H */
                  "\1x\0\0\1\0\1\0\0\0\0\0\4\12\0\0\11"            /* A of another host */
                  "\1h\0\0\1\0\1\0\0\0\0\0\4\12\0\0\2";
    struct mdns_response response = edge_mdns_parse(BYTES(data), 5, "ab");
    CHECK(response.count == 2 && !response.has_other_cluster && response.nodes[0].ip == 5);
    CHECK(response.nodes[1].ip == 0x0a000002 && response.nodes[1].port == 7440);
    response = edge_mdns_parse(BYTES(data), 5, "abc");
    CHECK(response.count == 0 && response.has_other_cluster);
    response = edge_mdns_parse((uint8_t *)data, sizeof data - 2, 5, "ab");
    CHECK(response.count == 1 && response.nodes[0].ip == 5);
    data[40] = 39; /* a name that points to itself */
    CHECK_EQ(edge_mdns_parse(BYTES(data), 5, "ab").nodes[0].ip, 5);
    data[2] = 0; /* a query */
    CHECK_EQ(edge_mdns_parse(BYTES(data), 5, "ab").count, 0);
}

static void test_mdns_with_many_addresses(void)
{
    static const char start[] = "\0\0\204\0\0\0\0\51\0\0\0\0"
                                "\1n\0\0\20\0\1\0\0\0\0\0\16\5cl=ab\7cp=7440";
    static const char address[] = "\300\14\0\1\0\1\0\0\0\0\0\4\12\0\0";
    enum { ADDRESSES = 40, FIRST = 0x0a000001 };
    uint8_t data[1024];
    size_t size = sizeof start - 1;
    memcpy(data, start, size);
    for (uint8_t host = 1; host <= ADDRESSES; host++) {
        memcpy(data + size, address, sizeof address);
        size += sizeof address;
        data[size - 1] = host;
    }

    struct mdns_response direct = edge_mdns_parse(data, size, FIRST + 30, "ab");
    CHECK(direct.count == 1 && direct.nodes[0].ip == FIRST + 30);
    struct mdns_response repeated = edge_mdns_parse(data, size, 5, "ab");
    CHECK(repeated.count == 1 + ADDRESSES && repeated.nodes[ADDRESSES].ip == FIRST + ADDRESSES - 1);
}

static void test_mdns_pauses(void)
{
    edge_ns pause = edge_mdns_pause(0, 0);
    CHECK(pause >= SECOND);
    for (int i = 0; i < 40; i++) {
        edge_ns next = edge_mdns_pause(pause, 50 * MS);
        CHECK(next >= MIN(2 * pause, 3600 * SECOND) && next <= 3600 * SECOND);
        pause = next;
    }
}

#define BLOCK(label) "-----BEGIN " label "-----\r\nAA==\r\n-----END " label "-----"

static void test_bundle(void)
{
    struct bundle bundle;
    char whole[] = "title\n" BLOCK("CERTIFICATE") "\r\n" BLOCK("PRIVATE KEY") "\n" BLOCK(
        "CERTIFICATE") "\n" BLOCK("X509 CRL");
    CHECK(edge_bundle_split(whole, &bundle) == NULL);
    CHECK(!strcmp(bundle.key, BLOCK("PRIVATE KEY")) && bundle.authority > bundle.key);
    char keyless[] = BLOCK("CERTIFICATE") "\n" BLOCK("CERTIFICATE");
    CHECK(strcmp(edge_bundle_split(keyless, &bundle), "key") == 0);
}

int main(void)
{
    test_answer();
    test_other_messages();
    test_request();
    test_measurements();
    test_mdns();
    test_mdns_with_many_addresses();
    test_mdns_pauses();
    test_bundle();
    return 0;
}

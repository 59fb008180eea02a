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
    struct wire_request request = {9, 256, 4, 2, 3, EDGE_FORMAT_NV12, 1, 2, 0.5f, "m"};
    const char expected[] = "\0\0\1\34\6\0\0\0\0\0\0\0\11\0\0\3\350\4\1\2\0\4\0\2\0\3\77\0\0\0\1m";
    CHECK_EQ(edge_wire_request(data, &request, MS), sizeof expected - 1);
    CHECK(memcmp(data, BYTES(expected)) == 0);
}

static void test_mdns(void)
{
    char data[] = "\0\0\204\0\0\0\0\4\0\0\0\0"
                  "\1n\0\0\20\0\1\0\0\0\0\0\16\5cl=ab\7cp=7440"    /* TXT of n */
                  "\300\14\0\41\0\1\0\0\0\0\0\11\0\0\0\0\0\0\1H\0" /* SRV of n: H */
                  "\1x\0\0\1\0\1\0\0\0\0\0\4\12\0\0\11"            /* A of another host */
                  "\1h\0\0\1\0\1\0\0\0\0\0\4\12\0\0\2";
    struct mdns_response response = edge_mdns_parse(BYTES(data), 5, "ab");
    CHECK(response.count == 1 && !response.has_other_cluster);
    CHECK(response.nodes[0].ip == 0x0a000002 && response.nodes[0].port == 7440);
    response = edge_mdns_parse(BYTES(data), 5, "abc");
    CHECK(response.count == 0 && response.has_other_cluster);
    response = edge_mdns_parse((uint8_t *)data, sizeof data - 2, 5, "ab");
    CHECK(response.count == 1 && response.nodes[0].ip == 5);
    data[40] = 39; /* a name that points to itself */
    CHECK_EQ(edge_mdns_parse(BYTES(data), 5, "ab").nodes[0].ip, 5);
    data[2] = 0; /* a query */
    CHECK_EQ(edge_mdns_parse(BYTES(data), 5, "ab").count, 0);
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
    test_mdns();
    test_bundle();
    return 0;
}

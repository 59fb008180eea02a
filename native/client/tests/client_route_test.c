/* Routing, the detection of frozen nodes and the address table, on a simulated clock. */
#include "../../tests/check.h"
#include "../src/addresses.h"
#include "../src/route.h"

static edge_ns now = 100 * SECOND, wake;

static struct route two_nodes(edge_ns first, edge_ns second)
{
    return (struct route){.nodes = {{.capacity = 8, .service = first, .used_at = now},
                                    {.capacity = 8, .service = second, .used_at = now}}};
}

static int next(struct route *route, struct route_request *request)
{
    wake = NEVER;
    return edge_route_next(route, request, now, &wake);
}

static void test_the_soonest_answer_wins(void)
{
    struct route route = two_nodes(35 * MS, 10 * MS);
    const int expected[] = {1, 1, 1, 0, 1, 1, 1, 0, 1, 1, 0, 0, 0, 0, 0, 0, ROUTE_WAIT};
    for (size_t i = 0; i < sizeof expected / sizeof *expected; i++) {
        CHECK_EQ(next(&route, &(struct route_request){0}), expected[i]);
    }
}

static void test_a_recovered_node_is_used_again(void)
{
    struct route route = two_nodes(500 * MS, 20 * MS);
    int uses[2] = {0, 0};
    for (int i = 0; i < 200; i++, now += 100 * MS) {
        int node = next(&route, &(struct route_request){0});
        bool has_recovered = i >= 100;
        uses[has_recovered] += node == 0;
        edge_ns latency = node == 1 ? 20 * MS : has_recovered ? 10 * MS : 500 * MS;
        route.nodes[node].in_flight--;
        edge_route_measure(&route.nodes[node], EDGE_STATUS_OK, latency, 0, now);
    }
    CHECK(uses[0] > 0 && uses[0] <= 5 && uses[1] >= 75);
}

static void test_refusals(void)
{
    struct route route = two_nodes(10 * MS, 30 * MS);
    struct route_request request = {0};
    CHECK_EQ(next(&route, &request), 0);
    CHECK_EQ(next(&route, &request), ROUTE_WAIT);
    CHECK(!edge_route_answered(&request, 0, EDGE_STATUS_NO_MODEL, now));
    CHECK_EQ(next(&route, &request), 1);
    CHECK(!edge_route_answered(&request, 1, EDGE_STATUS_LOADING, now));
    CHECK_EQ(next(&route, &request), ROUTE_WAIT);
    now = wake;
    CHECK_EQ(next(&route, &request), 1);
    CHECK(!edge_route_answered(&request, 1, EDGE_STATUS_BUSY, now));
    CHECK_EQ(next(&route, &request), ROUTE_GIVE_UP);
    route.expected = 4;
    CHECK_EQ(next(&route, &request), ROUTE_WAIT);
    CHECK_EQ(next(&(struct route){0}, &(struct route_request){0}), ROUTE_WAIT);
    CHECK(edge_route_answered(&request, 0, EDGE_STATUS_LIMITED, now));
    edge_route_measure(&route.nodes[0], EDGE_STATUS_BUSY, 1, 0, now);
    CHECK(route.nodes[0].service > route.nodes[1].service);
}

/* Advances to the next time at which the watch has something to do. */
static enum route_action watch(struct route_node *node, edge_ns budget)
{
    wake = NEVER;
    edge_route_watch(&(struct route_node[]){*node}[0], budget, now, &wake);
    now = wake;
    return edge_route_watch(node, budget, now, &wake);
}

static void test_a_frozen_node_is_replaced(void)
{
    struct route route = two_nodes(10 * MS, 30 * MS);
    struct route_node *node = &route.nodes[0];
    struct route_request request = {0};
    edge_ns began = node->pinged_at = now;
    CHECK_EQ(next(&route, &request), 0);
    CHECK_EQ(watch(node, 300 * MS), ROUTE_PING);
    CHECK(watch(node, 300 * MS) == ROUTE_NOTHING && node->is_silent && now - began <= 70 * MS);
    CHECK_EQ(next(&route, &request), 1);
    CHECK_EQ(next(&route, &(struct route_request){0}), 1);
    /* The original may still succeed, so a limit on its copy is not final. */
    CHECK(!edge_route_answered(&request, 1, EDGE_STATUS_LIMITED, now));
    CHECK_EQ(next(&route, &request), ROUTE_WAIT);
    CHECK(watch(node, 300 * MS) == ROUTE_DISCONNECT && now - began < 6 * SECOND);
}

static void test_slow_is_not_frozen(void)
{
    struct route_node node = {.capacity = 8};
    CHECK_EQ(edge_route_watch(&node, 300 * MS, now, &wake), ROUTE_PING);
    for (int i = 0; i < 500; i++) { /* an upload of 10 s precedes the ping */
        now += 20 * MS;
        CHECK(edge_route_watch(&node, 300 * MS, now, &wake) == ROUTE_NOTHING && !node.is_silent);
        edge_route_alive(&node, now);
    }
    for (int i = 0; i < 30; i++) { /* a distant node */
        now += 80 * MS;
        edge_route_watch(&node, 300 * MS, now, &wake);
        CHECK(i < 10 || !node.is_silent);
        edge_route_pong(&node, now);
        edge_route_alive(&node, now);
        edge_ns pinged_at = node.pinged_at;
        CHECK(watch(&node, i % 2 ? 300 * MS : NEVER) == ROUTE_PING &&
              now - pinged_at < 20 * SECOND);
    }
}

static void add(struct addresses *table, uint32_t ip, enum address_origin origin)
{
    edge_addresses_add(table, (struct endpoint){ip, 7440}, origin, 0x0a000001, now);
}

static void test_bogus_addresses_do_not_crowd_out_nodes(void)
{
    static struct addresses table;
    enum { SEED = 0x0a000001, MEMBER, NEW, BOGUS = 0x0b000000 };
    add(&table, SEED, ADDRESS_SEED);
    add(&table, MEMBER, ADDRESS_MEMBER);
    int tries[3] = {0};
    for (uint32_t i = 0; i < 2000; i++, now += 100 * MS) {
        add(&table, BOGUS + 2 * i, ADDRESS_ANNOUNCED);
        add(&table, BOGUS + 2 * i + 1, ADDRESS_ANNOUNCED);
        if (i > 1000 && i % 30 == 0) {
            add(&table, NEW, ADDRESS_ANNOUNCED);
        }
        struct address *address = edge_addresses_take(&table, NULL, 0, now, &wake);
        if (address && address->endpoint.ip < BOGUS) {
            tries[address->endpoint.ip - SEED]++;
        }
        if (address) {
            edge_addresses_release(&table, address, now);
            edge_ns longest = address->origin >= ADDRESS_MEMBER ? 3 * SECOND : 25 * SECOND;
            CHECK(address->retry_at > now && address->retry_at <= now + longest);
        }
    }
    CHECK(tries[0] > 30 && tries[1] > 5 && tries[2] > 3);
}

static void test_addresses_that_are_skipped(void)
{
    static struct addresses table;
    add(&table, 0x7f000001, ADDRESS_MEMBER); /* another machine's loopback */
    add(&table, 0xe00000fb, ADDRESS_MEMBER);
    add(&table, 0, ADDRESS_MEMBER);
    CHECK(!edge_addresses_take(&table, NULL, 0, now, &wake));
    add(&table, 0x0a000002, ADDRESS_MEMBER);
    add(&table, 0x0a000002, ADDRESS_MEMBER);
    struct address *address = edge_addresses_take(&table, NULL, 0, now, &wake);
    CHECK(address && !edge_addresses_take(&table, NULL, 0, now, &wake));
    strcpy(address->node, "n1");
    edge_addresses_release(&table, address, now);
    now += SECOND;
    CHECK(!edge_addresses_take(&table, (const char *[]){"n1"}, 1, now, &wake));
    CHECK(edge_addresses_take(&table, (const char *[]){"n2"}, 1, now, &wake) == address);
}

static void test_clients_spread_out(void)
{
    int clients[8] = {0};
    for (uint64_t seed = 0; seed < 800; seed++) {
        struct addresses table = {.random = seed};
        for (uint32_t i = 0; i < 8; i++) {
            add(&table, 0x0a000000 + i, ADDRESS_MEMBER);
        }
        clients[edge_addresses_take(&table, NULL, 0, now, &wake)->endpoint.ip & 7]++;
    }
    for (int i = 0; i < 8; i++) {
        CHECK(clients[i] > 60 && clients[i] < 140);
    }
}

int main(void)
{
    test_the_soonest_answer_wins();
    test_a_recovered_node_is_used_again();
    test_refusals();
    test_a_frozen_node_is_replaced();
    test_slow_is_not_frozen();
    test_bogus_addresses_do_not_crowd_out_nodes();
    test_addresses_that_are_skipped();
    test_clients_spread_out();
    return 0;
}

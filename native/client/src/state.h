/* state.h - the client's state. client.c and submit.c are the caller's side. On the background
 * thread, loop.c maintains the connections, link.c runs one of them, dispatch.c chooses what to
 * send, and slots.c hands requests over. */
#ifndef EDGE_CLIENT_STATE_H
#define EDGE_CLIENT_STATE_H

#include "discovery.h"
#include "route.h"
#include "tls.h"
#include "uplink.h"
#include "wire.h"

#define LONGEST_BUDGET (60 * SECOND)
#define ATTEMPTS_MAX 64 /* in flight on one connection */

/* Belongs to submit(), then to the thread, then to take(); the queues pass it on. */
struct slot {
    struct slot *next;
    struct wire_request request;
    uint32_t buffer, attempts;
    edge_ns submitted_at, deadline;
    struct route_request route;
    edge_answer answer; /* the latest refusal, until the request ends */
    edge_answer_details details;
    edge_item *items;
};

struct queue {
    struct slot *first, *last;
};

struct attempt {
    struct slot *slot; /* NULL once the request has ended */
    uint64_t id;
    edge_ns assigned_at;
    uint32_t ahead;
    bool is_started; /* so the node owes an answer */
};

enum link_state { LINK_UNUSED, LINK_CONNECTING, LINK_HANDSHAKE, LINK_GREETING, LINK_READY };

struct link {
    enum link_state state;
    struct address *address;
    struct tls_stream stream;
    edge_ns opened_at;
    uint32_t image_bytes_max;
    bool takes_options, takes_lists;
    uint64_t delivered;  /* bytes that the node's kernel has received */
    uint64_t backlog;    /* bytes of its attempts that it has not */
    bool has_more_input; /* possibly inside the TLS library, where poll() cannot see it */
    bool needs_ping;
    uint64_t ping_offset;  /* bytes sent before the last ping; UINT64_MAX until it is written */
    uint64_t acknowledged; /* bytes before that ping that the node's kernel has received */
    /* The image being written. It holds its buffer even if its request ends meanwhile. */
    uint32_t buffer;
    size_t image_at, image_end;
    size_t output_at, output_end, input_size;
    /* The rest is not cleared between connections, so that unused pages stay untouched. */
    struct attempt attempts[ATTEMPTS_MAX]; /* oldest first; the route_node has their number */
    uint8_t output[16 << 10];              /* one TLS record */
    uint8_t input[4 + WIRE_MESSAGE_MAX];
    struct wire_record record;
};

_Static_assert(WIRE_HEADER_MAX <= sizeof((struct link *)0)->output, "a header fits one record");

struct edge_client {
    /* Constant after open(). */
    pid_t process;
    pthread_t thread;
    bool has_thread;
    int wake_fd, answers_fd;
    uint32_t nodes_wanted, image_bytes;
    size_t mapped_bytes, buffer_bytes;
    uint8_t *buffers;
    edge_item *taken_items;

    /* Guarded by `lock`, which is never held during a copy of an image, TLS or network I/O. */
    pthread_mutex_t lock;
    struct slot *free_slots;
    struct queue submitted, ended;
    uint8_t buffer_holds[EDGE_CLIENT_SLOTS_MAX + ROUTE_NODES];
    edge_client_info info;
    edge_client_uplink uplink_info;
    uint64_t last_id;
    uint32_t last_image_bytes;
    uint64_t measurements_added, measurements_taken; /* index `measurements`, modulo its length */
    bool is_closing;

    /* The thread's own. */
    struct queue open;
    struct route route;
    struct uplink uplink;
    uint64_t unsent, newest_sent_id;
    struct addresses addresses;
    struct discovery discovery;
    edge_ns rotated_at;
    struct {
        int rank;
        edge_ns at;
        char text[EDGE_CLIENT_MESSAGE_BYTES];
    } problem; /* the most informative of the recent connection failures */
    struct tls_identity identity;
    struct link links[ROUTE_NODES];

    /* Guarded by `lock`. */
    edge_measurements measurements[EDGE_CLIENT_MEASUREMENTS_MAX];
};

static inline struct route_node *node_of(edge_client *client, const struct link *link)
{
    return &client->route.nodes[link - client->links];
}

/* client.c */
int edge_check_handle(const edge_client *client); /* returns 0 or an error of client.h */

/* slots.c */
void edge_queue_push(struct queue *queue, struct slot *slot);
void edge_queue_remove(struct queue *queue, struct slot *slot);
void edge_buffer_hold(edge_client *client, uint32_t buffer, int change);
void edge_attempt_remove(edge_client *client, struct link *link, uint32_t index);
void edge_slot_end(edge_client *client, struct slot *slot, edge_ns now); /* with slot->answer */

/* link.c */
void edge_link_open(edge_client *client, struct link *link, struct address *address, edge_ns now);
void edge_link_close(edge_client *client, struct link *link, edge_ns now);
void edge_link_receive(edge_client *client, struct link *link);
void edge_link_watch(edge_client *client, struct link *link, edge_ns now, edge_ns *wake);
bool edge_link_send(edge_client *client, struct link *link); /* true: there is more to write */

/* Updates link->backlog, and returns the bytes that were delivered since the last call. */
uint64_t edge_link_observe(edge_client *client, struct link *link);

/* dispatch.c */
void edge_dispatch(edge_client *client, edge_ns now, edge_ns *wake);

/* loop.c */
uint32_t edge_links_connected(const edge_client *client);
void edge_links_close_slowest_idle(edge_client *client, edge_ns now);
void edge_explain_no_node(const edge_client *client, char to[EDGE_CLIENT_MESSAGE_BYTES]);
void *edge_client_run(void *client);

#endif

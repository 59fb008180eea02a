/* slots.c - queues of requests, and how a request ends. */
#include "state.h"

#include <sys/eventfd.h>

void edge_queue_push(struct queue *queue, struct slot *slot)
{
    slot->next = NULL;
    *(queue->first ? &queue->last->next : &queue->first) = slot;
    queue->last = slot;
}

void edge_queue_remove(struct queue *queue, struct slot *slot)
{
    struct slot *previous = NULL, **place = &queue->first;
    while (*place != slot) {
        previous = *place;
        place = &previous->next;
    }
    *place = slot->next;
    if (queue->last == slot) {
        queue->last = previous;
    }
}

void edge_buffer_hold(edge_client *client, uint32_t buffer, int change)
{
    pthread_mutex_lock(&client->lock);
    client->buffer_holds[buffer] = (uint8_t)(client->buffer_holds[buffer] + change);
    pthread_mutex_unlock(&client->lock);
}

void edge_attempt_remove(edge_client *client, struct link *link, uint32_t index)
{
    uint32_t later = --node_of(client, link)->in_flight - index;
    memmove(link->attempts + index, link->attempts + index + 1, later * sizeof *link->attempts);
}

void edge_slot_end(edge_client *client, struct slot *slot, edge_ns now)
{
    for (struct link *link = client->links; link < client->links + ROUTE_NODES; link++) {
        for (uint32_t i = node_of(client, link)->in_flight; i-- > 0;) {
            if (link->attempts[i].slot == slot) {
                link->attempts[i].slot = NULL;
                if (!link->attempts[i].is_started) {
                    edge_attempt_remove(client, link, i);
                }
            }
        }
    }
    slot->answer.latency_ns = now - slot->submitted_at;
    edge_queue_remove(&client->open, slot);
    pthread_mutex_lock(&client->lock);
    client->buffer_holds[slot->buffer]--;
    client->info.succeeded += slot->answer.status == EDGE_STATUS_OK;
    client->info.failed += slot->answer.status != EDGE_STATUS_OK;
    client->info.repeated += slot->attempts > 0 ? slot->attempts - 1 : 0;
    client->uplink_info.unsent = client->unsent;
    if (!client->ended.first) {
        eventfd_write(client->answers_fd, 1);
    }
    edge_queue_push(&client->ended, slot);
    pthread_mutex_unlock(&client->lock);
}

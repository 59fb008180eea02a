/* sched_overload.c - selects a batch when not every job can meet its deadline. */
#include "sched_state.h"

/* The chosen batch maximizes the value of its jobs minus a price for its device time. A job's value
 * comes from its stream's debt and its application's boost (sched_share.c), and is 50 % higher if
 * it cannot wait for the following batch. Jobs whose deadline precedes the end of the batch are
 * skipped, so that one urgent job does not force small batches on all others. This combines the
 * window selection of Nexus (SOSP 2019) with the largest-debt-first policy of Hou, Borkar and Kumar
 * (INFOCOM 2009). The price is half of the recent value per unit of device time: the full price
 * keeps batches small, and no price ignores the debts. The constants were tuned with
 * benchmarks/scheduler_policies.py. */

#define VALUE_BASE (4 * ONE)
#define STARVED (5 * ONE) /* entitled jobs without service, after which a stream gains value */

struct pick {
    uint32_t streams[EDGE_SCHED_BATCH_MAX];
    uint32_t count, model;
    uint64_t price;
    int64_t score;
    edge_ns ends;
};

static uint64_t job_value(const struct edge_sched *s, const struct stream *stream)
{
    int64_t w = VALUE_BASE + stream->debt;
    if (stream->starvation > STARVED)
        w += 4 * ((int64_t)stream->starvation - STARVED);
    return (uint64_t)w * s->apps[stream->app].boost / ONE;
}

/* The first job of a stream whose deadline is not before `ends`, or NONE. */
static uint32_t first_viable(const struct edge_sched *s, uint32_t stream, edge_ns ends)
{
    uint32_t job = s->streams[stream].head;
    while (job != NONE && s->jobs[job].deadline < ends)
        job = s->jobs[job].next;
    return job;
}

static edge_ns upper_of(const struct edge_sched *s, uint32_t model, uint32_t device, uint32_t size)
{
    return cost_of(s, model, device, size)->upper;
}

/* Selects the most valuable jobs for a batch of at most `size` items. Returns the latest deadline
 * of the streams that were skipped because all their jobs expire too early; 0 if there is none. */
static edge_ns gather(const struct edge_sched *s, uint32_t device, uint32_t model, uint32_t size,
                      edge_ns now, struct pick *pick)
{
    const struct heap *heap = &s->models[model].heap[LIVE];
    edge_ns duration = upper_of(s, model, device, size), ends = add_ns(now, duration);
    edge_ns soon = add_ns(ends, 2 * duration), skipped_deadline = 0;
    uint64_t values[EDGE_SCHED_BATCH_MAX];
    uint32_t candidates = 0;
    for (uint32_t i = 0; i < heap->count; i++) {
        uint32_t index = s->heaps[heap->base + i], job = first_viable(s, index, ends);
        if (job == NONE) {
            edge_ns last = s->jobs[s->streams[index].tail].deadline;
            skipped_deadline = last > skipped_deadline ? last : skipped_deadline;
            continue;
        }
        uint64_t w = job_value(s, &s->streams[index]);
        if (s->jobs[job].deadline < soon)
            w += w / 2;
        if (s->jobs[job].items > size || (candidates == size && values[candidates - 1] >= w))
            continue;
        uint32_t at = candidates < size ? candidates++ : candidates - 1;
        for (; at && values[at - 1] < w; at--) {
            values[at] = values[at - 1];
            pick->streams[at] = pick->streams[at - 1];
        }
        values[at] = w;
        pick->streams[at] = index;
    }
    pick->model = model;
    pick->ends = ends;
    pick->count = 0;
    pick->score = INT64_MIN;
    uint64_t value = 0;
    uint32_t count = 0, items = 0;
    for (uint32_t i = 0; i < candidates; i++) {
        uint32_t stream = pick->streams[i], more = s->jobs[first_viable(s, stream, ends)].items;
        if (items + more > size)
            continue;
        items += more;
        value += values[i] * more;
        pick->streams[count++] = stream;
        edge_ns cost = upper_of(s, model, device, items) >> 10;
        int64_t score = (int64_t)value - (int64_t)(s->price * cost >> 11);
        if (score <= pick->score)
            continue;
        pick->score = score;
        pick->price = (value << 10) / (cost + 1);
        pick->count = count;
    }
    return skipped_deadline;
}

bool edge_sched_pick_by_value(struct edge_sched *s, uint32_t index, edge_ns now, edge_ns limit)
{
    struct pick best = {0}, pick;
    for (uint32_t m = 0; m < s->models_used; m++) {
        const struct model *model = &s->models[m];
        const struct heap *heap = &model->heap[LIVE];
        if (!heap->count || !may_take(s, m, index))
            continue;
        uint32_t size = heap->items < model->batch_max ? heap->items : model->batch_max;
        while (size) {
            edge_ns skipped_deadline = gather(s, index, m, size, now, &pick);
            if (pick.count && pick.ends <= limit && (!best.count || pick.score > best.score))
                best = pick;
            /* A smaller batch helps only if it ends early enough for a skipped job. */
            edge_ns by = pick.ends <= limit ? skipped_deadline : limit;
            do
                size--;
            while (size && add_ns(now, upper_of(s, m, index, size)) > by);
        }
    }
    if (!best.count)
        return false;
    /* The price follows the recent value per unit of device time; gather() halves it. */
    s->price = best.price > s->price ? s->price + (best.price - s->price) / 32
                                     : s->price - (s->price - best.price) / 32;
    struct device *device = &s->devices[index];
    for (uint32_t i = 0; i < best.count; i++) {
        uint32_t stream = best.streams[i], last = first_viable(s, stream, best.ends);
        while (s->streams[stream].head != last)
            edge_sched_queue_drop(s, edge_sched_queue_pop(s, stream), EDGE_DROP_DEADLINE);
        edge_sched_start(s, index, edge_sched_queue_pop(s, stream));
    }
    device->model = best.model;
    return true;
}

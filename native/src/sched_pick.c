/* sched_pick.c - selects the next batch for a device. */
#include "sched_state.h"

/* Drops the jobs at the top of a heap that not even an idle device could finish in time. */
static void drop_hopeless(struct edge_sched *s, uint32_t model, struct heap *heap, edge_ns now)
{
    while (heap->count) {
        uint32_t top = s->heaps[heap->base];
        const struct job *job = &s->jobs[s->streams[top].head];
        if (add_ns(now, edge_sched_min_cost(s, model, job->items)) <= job->deadline)
            break;
        edge_sched_queue_drop(s, edge_sched_queue_pop(s, top), EDGE_DROP_DEADLINE);
    }
}

static const struct job *top_job(const struct edge_sched *s, const struct heap *heap)
{
    return &s->jobs[s->streams[s->heaps[heap->base]].head];
}

/* Returns the model with the earliest deadline among those whose first job this device can finish
 * in time and by `limit`; NONE if there is none. */
static uint32_t most_urgent(struct edge_sched *s, uint32_t device, enum kind kind, edge_ns now,
                            edge_ns limit)
{
    uint32_t best = NONE;
    edge_ns best_deadline = 0;
    for (uint32_t m = 0; m < s->models_used; m++) {
        struct heap *heap = &s->models[m].heap[kind];
        if (!heap->count || !(kind == LIVE ? may_take(s, m, device) : runs_on(s, m, device)))
            continue;
        drop_hopeless(s, m, heap, now);
        if (!heap->count)
            continue;
        const struct job *job = top_job(s, heap);
        edge_ns ends = add_ns(now, cost_of(s, m, device, job->items)->upper);
        if (ends > job->deadline || ends > limit)
            continue;
        if (best == NONE || job->deadline < best_deadline) {
            best = m;
            best_deadline = job->deadline;
        }
    }
    return best;
}

/* Whether full batches, in order of their earliest deadlines, meet all those deadlines. */
static bool feasible(const struct edge_sched *s, uint32_t device, edge_ns now)
{
    uint32_t order[MODELS_MAX], n = 0;
    edge_ns due[MODELS_MAX], duration[MODELS_MAX];
    for (uint32_t m = 0; m < s->models_used; m++) {
        const struct heap *heap = &s->models[m].heap[LIVE];
        if (!heap->count || !may_take(s, m, device))
            continue;
        uint32_t size = heap->items < s->models[m].batch_max ? heap->items : s->models[m].batch_max;
        due[n] = top_job(s, heap)->deadline;
        duration[n] = cost_of(s, m, device, size)->upper;
        uint32_t at = n++;
        for (; at && due[order[at - 1]] > due[n - 1]; at--)
            order[at] = order[at - 1];
        order[at] = n - 1;
    }
    for (uint32_t i = 0; i < n; i++) {
        now = add_ns(now, duration[order[i]]);
        if (now > due[order[i]])
            return false;
    }
    return true;
}

void edge_sched_start(struct edge_sched *s, uint32_t index, uint32_t job)
{
    struct device *device = &s->devices[index];
    struct job *j = &s->jobs[job];
    j->state = JOB_RUNNING;
    s->stats.queued--;
    s->stats.running++;
    if (j->stream != NONE && s->models[s->streams[j->stream].model].scarce)
        s->models[s->streams[j->stream].model].scarce--;
    if (j->stream != NONE) {
        s->streams[j->stream].running++;
        edge_sched_share_served(s, &s->streams[j->stream], j->items);
    }
    device->jobs[device->count++] = job;
    device->items += j->items;
}

/* Adds jobs in deadline order while the batch ends by its earliest deadline and by `limit`, and
 * takes at most `longest`. */
static void fill(struct edge_sched *s, uint32_t index, uint32_t model, enum kind kind, edge_ns now,
                 edge_ns limit, edge_ns longest)
{
    struct device *device = &s->devices[index];
    struct heap *heap = &s->models[model].heap[kind];
    edge_ns earliest = limit;
    for (uint32_t i = 0; i < device->count; i++)
        if (s->jobs[device->jobs[i]].deadline < earliest)
            earliest = s->jobs[device->jobs[i]].deadline;
    while (heap->count) {
        uint32_t top = s->heaps[heap->base];
        const struct job *job = &s->jobs[s->streams[top].head];
        uint32_t items = device->items + job->items;
        if (items > s->models[model].batch_max)
            break;
        edge_ns duration = cost_of(s, model, index, items)->upper;
        if (job->deadline < earliest)
            earliest = job->deadline;
        if (add_ns(now, duration) > earliest || (device->count && duration > longest))
            break;
        edge_sched_start(s, index, edge_sched_queue_pop(s, top));
    }
    device->model = model;
}

static bool choose_archive(struct edge_sched *s, uint32_t index, edge_ns now, edge_ns limit)
{
    uint32_t model = s->ahead ? NONE : most_urgent(s, index, ARCHIVE, now, limit);
    if (model == NONE)
        return false;
    fill(s, index, model, ARCHIVE, now, limit, s->config.archive_batch_ns);
    return true;
}

/* Avoids a model swap on a device where it is expensive (an Edge TPU holds one model at a time).
 * Returns the loaded model if `model`, the most urgent, can wait for one more batch; else
 * `model`. */
static uint32_t prefer_loaded(const struct edge_sched *s, uint32_t index, uint32_t model,
                              edge_ns now, edge_ns limit)
{
    const struct device *device = &s->devices[index];
    uint32_t last = device->model;
    const struct heap *heap = &s->models[last].heap[LIVE];
    if (device->over[1] < device->over[0] + 256 || last == model || !heap->count ||
        !runs_on(s, last, index))
        return model;
    const struct job *job = top_job(s, heap), *urgent = top_job(s, &s->models[model].heap[LIVE]);
    edge_ns ends = add_ns(now, cost_of(s, last, index, job->items)->upper);
    if (ends > job->deadline || ends > limit)
        return model;
    ends = add_ns(ends, cost_of(s, model, index, urgent->items)->upper);
    return ends <= urgent->deadline && ends <= limit ? last : model;
}

/* Runs reserved and other jobs in deadline order while all deadlines can be met; otherwise reserved
 * jobs go first. */
static bool choose_live(struct edge_sched *s, uint32_t index, edge_ns now, edge_ns limit)
{
    struct device *device = &s->devices[index];
    uint32_t model = most_urgent(s, index, LIVE, now, limit);
    bool all = model != NONE && feasible(s, index, now);
    edge_ns before = all ? top_job(s, &s->models[model].heap[LIVE])->deadline : NEVER;
    if (s->promises_used && edge_sched_plan_start(s, index, now, before)) {
        fill(s, index, device->model, LIVE, now, edge_sched_plan_latest(s, index, now), NEVER);
        return true;
    }
    if (model == NONE)
        return false;
    uint32_t loaded = prefer_loaded(s, index, model, now, limit);
    if (loaded != model) {
        fill(s, index, loaded, LIVE, now, limit, NEVER);
        return true;
    }
    if (!s->overloaded && edge_sched_search(s, index, now, limit))
        return true;
    if (!all && edge_sched_pick_by_value(s, index, now, limit))
        return true;
    fill(s, index, model, LIVE, now, limit, NEVER);
    return true;
}

/* Archive jobs get at least 1 % of the device time. */
static bool archive_is_due(const struct edge_sched *s)
{
    return s->archive_ns * 99 < s->live_ns;
}

/* Whether another device would finish all queued jobs of a model in time, and clearly sooner than
 * this one would finish the first. Jobs with a deadline beyond a minute are never deferred. */
static bool sooner_elsewhere(const struct edge_sched *s, uint32_t model, uint32_t index,
                             edge_ns now)
{
    const struct model *m = &s->models[model];
    const struct heap *heap = &m->heap[LIVE];
    const struct job *job = top_job(s, heap);
    if (m->scarce || job->deadline > add_ns(now, PATIENT_NS))
        return false;
    edge_ns local_cost = cost_of(s, model, index, job->items)->mean;
    uint32_t size = heap->items < m->batch_max ? heap->items : m->batch_max;
    for (uint32_t d = 0; d < s->config.devices; d++) {
        if (d == index || !runs_on(s, model, d))
            continue;
        edge_ns batches = (heap->items + size - 1) / size;
        edge_ns ends = add_ns(free_at(s, d, now), batches * cost_of(s, model, d, size)->upper);
        if (ends < now + local_cost - local_cost / 4 && ends <= job->deadline &&
            (!s->promises_used || ends <= edge_sched_plan_latest(s, d, now)))
            return true;
    }
    return false;
}

static void defer_to_faster_devices(struct edge_sched *s, uint32_t index, edge_ns now)
{
    uint64_t left = 0;
    for (uint32_t m = 0; s->config.devices > 1 && m < s->models_used; m++)
        if (s->models[m].heap[LIVE].count && runs_on(s, m, index) &&
            sooner_elsewhere(s, m, index, now))
            left |= (uint64_t)1 << m;
    s->devices[index].left = left;
}

static bool choose(struct edge_sched *s, uint32_t index, edge_ns now)
{
    defer_to_faster_devices(s, index, now);
    if (s->promises_used)
        edge_sched_plan_drop_hopeless(s, now);
    edge_ns limit = edge_sched_plan_latest(s, index, now);
    if (archive_is_due(s) && choose_archive(s, index, now, limit))
        return true;
    return choose_live(s, index, now, limit) || choose_archive(s, index, now, limit);
}

int edge_sched_next(struct edge_sched *s, uint32_t index, edge_sched_batch *batch, edge_ns now)
{
    if (!s || !batch || index >= s->config.devices)
        return -EINVAL;
    if (now > TIME_MAX)
        return -EOVERFLOW;
    struct device *device = &s->devices[index];
    if (device->batch)
        return -EBUSY;
    device->count = device->items = device->planned_items = 0;
    batch->count = batch->items = 0;
    batch->wait_until = 0;
    if (!s->ahead)
        edge_sched_expire(s, now);
    uint32_t last = device->model;
    if (!choose(s, index, now)) {
        batch->wait_until = s->stats.queued ? edge_sched_plan_wait(s, index, now) : 0;
        return 0;
    }
    device->batch = ++s->batch_serial << 3 | index;
    device->swapped = device->model != last;
    device->started = now;
    device->ends = add_ns(now, device->items == device->planned_items
                                   ? device->planned
                                   : cost_of(s, device->model, index, device->items)->upper);
    batch->id = device->batch;
    batch->model.id = device->model;
    batch->items = device->items;
    batch->count = device->count;
    batch->device = index;
    batch->ends = device->ends;
    for (uint32_t i = 0; i < device->count; i++)
        batch->jobs[i] = s->jobs[device->jobs[i]].caller;
    return (int)device->count;
}

/* Tracks the cost of swapping models, slowly enough to ignore one outlier. */
static void learn_swap(const struct edge_sched *s, uint32_t index, edge_ns took)
{
    struct device *device = &s->devices[index];
    edge_ns mean = cost_of(s, device->model, index, device->items)->mean;
    int32_t part = took >= 4 * mean ? 4096 : (int32_t)(took * 1024 / mean);
    int32_t *over = &device->over[device->swapped];
    *over += (part - 1024 - *over) / 32;
}

int edge_sched_done(struct edge_sched *s, uint64_t batch, edge_ns took, int ok, edge_ns now)
{
    if (!s || !batch)
        return -EINVAL;
    uint32_t index = batch & 7;
    if (index >= s->config.devices || s->devices[index].batch != batch)
        return -ENOENT;
    struct device *device = &s->devices[index];
    device->batch = 0;
    if (ok) {
        learn_swap(s, index, took);
        edge_sched_learn(s, device->model, index, device->items, took, now);
    }
    s->stats.batches++;
    s->stats.items += device->items;
    s->stats.busy_ns += took;
    for (uint32_t i = 0; i < device->count; i++) {
        struct job *j = &s->jobs[device->jobs[i]];
        s->stats.running--;
        s->stats.done++;
        s->stats.late += now > j->deadline;
        s->stats.broken += j->promised && now > j->deadline;
        s->stats.failed += !ok;
        if (j->stream != NONE) {
            struct stream *stream = &s->streams[j->stream];
            struct app *app = &s->apps[stream->app];
            uint64_t part = took / device->items * j->items;
            app->done++;
            app->busy_ns += part;
            *(app->kind == ARCHIVE ? &s->archive_ns : &s->live_ns) += part;
            stream->running--;
            edge_sched_stream_reclaim(s, j->stream);
        }
        edge_sched_job_free(s, device->jobs[i]);
    }
    if (s->live_ns + s->archive_ns > 4000000000) {
        s->live_ns /= 2;
        s->archive_ns /= 2;
    }
    return 0;
}

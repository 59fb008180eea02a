/* sched.c - creates a scheduler and registers its applications, models and streams. */
#include "sched_state.h"

#include <stdlib.h>
#include <string.h>

static uint32_t or_default(uint32_t value, uint32_t fallback)
{
    return value ? value : fallback;
}

static bool resolve(const edge_sched_config *requested, edge_sched_config *c)
{
    *c = requested ? *requested : (edge_sched_config){0};
    c->devices = or_default(c->devices, 1);
    c->apps = or_default(c->apps, 64);
    c->models = or_default(c->models, 32);
    c->streams = or_default(c->streams, 1024);
    c->jobs = or_default(c->jobs, 8192);
    c->reservations = or_default(c->reservations, 256);
    c->archive_batch_ns = c->archive_batch_ns ? c->archive_batch_ns : 10000000;
    c->grace_ns = c->grace_ns ? c->grace_ns : 100000000;
    return c->devices <= EDGE_SCHED_DEVICES_MAX && c->apps <= 1 << 16 && c->models <= MODELS_MAX &&
           c->streams <= 1 << 20 && c->jobs <= 1 << 24 && c->reservations <= 1 << 16;
}

/* Lays out one scheduler's arrays from offset `at`. If base is NULL, only computes the size. */
static size_t lay_out(struct edge_sched *s, const edge_sched_config *c, unsigned char *base,
                      size_t at)
{
#define LAY_OUT(member, n)                                                                         \
    do {                                                                                           \
        at = (at + 7) & ~(size_t)7;                                                                \
        if (base)                                                                                  \
            s->member = (void *)(base + at);                                                       \
        at += (size_t)(n) * sizeof *s->member;                                                     \
    } while (0)
    LAY_OUT(jobs, c->jobs);
    LAY_OUT(streams, c->streams);
    LAY_OUT(heaps, c->streams);
    LAY_OUT(models, c->models);
    LAY_OUT(costs, (size_t)c->models * c->devices * EDGE_SCHED_BATCH_MAX);
    LAY_OUT(apps, c->apps);
    LAY_OUT(devices, c->devices);
    LAY_OUT(promises, c->reservations);
#undef LAY_OUT
    return (at + 7) & ~(size_t)7;
}

static size_t lay_out_with_copy(const edge_sched_config *c, unsigned char *base)
{
    struct edge_sched *s = (void *)base, *copy = base ? (void *)(base + sizeof *s) : NULL;
    size_t at = lay_out(s, c, base, 2 * sizeof *s);
    at = lay_out(copy, c, base, at);
    if (base)
        s->copy = copy;
    return at;
}

size_t edge_sched_size(const edge_sched_config *config)
{
    edge_sched_config c;
    return resolve(config, &c) ? lay_out_with_copy(&c, NULL) : 0;
}

int edge_sched_init(void *memory, size_t size, const edge_sched_config *config,
                    struct edge_sched **sched)
{
    edge_sched_config c;
    if (!memory || !sched || (uintptr_t)memory % 8 || !resolve(config, &c) ||
        size < lay_out_with_copy(&c, NULL))
        return -EINVAL;
    struct edge_sched *s = memory;
    memset(memory, 0, lay_out_with_copy(&c, NULL));
    lay_out_with_copy(&c, memory);
    s->config = s->copy->config = c;
    s->job_free = s->stream_free = s->promise_free = NONE;
    s->drop_first = s->drop_last = NONE;
    for (uint32_t d = 0; d < c.devices; d++)
        s->devices[d] = (struct device){.first = NONE, .last = NONE};
    *sched = s;
    return 0;
}

int edge_sched_create(const edge_sched_config *config, struct edge_sched **sched)
{
    size_t size = edge_sched_size(config);
    if (!size || !sched)
        return -EINVAL;
    void *memory = malloc(size);
    if (!memory)
        return -ENOMEM;
    int error = edge_sched_init(memory, size, config, sched);
    if (error) {
        free(memory);
        return error;
    }
    return 0;
}

void edge_sched_destroy(struct edge_sched *sched)
{
    free(sched);
}

int edge_sched_add_app(struct edge_sched *s, const edge_sched_app_spec *spec, edge_sched_app *app)
{
    if (!s || !spec || !app || spec->weight < 1 || spec->weight > 1000000)
        return -EINVAL;
    uint32_t a = 0;
    while (a < s->apps_used && s->apps[a].weight)
        a++;
    if (a == s->config.apps)
        return -ENOSPC;
    s->apps[a] = (struct app){
        .weight = spec->weight, .kind = spec->archive ? ARCHIVE : LIVE, .keep = ONE, .boost = ONE};
    s->apps_used += a == s->apps_used;
    app->id = a;
    return 0;
}

int edge_sched_add_model(struct edge_sched *s, const edge_ns *cost, uint32_t batch_max,
                         uint32_t devices, edge_sched_model *model)
{
    if (!s || !cost || !model || batch_max < 1 || batch_max > EDGE_SCHED_BATCH_MAX)
        return -EINVAL;
    uint32_t all = (1u << s->config.devices) - 1;
    if (devices == 0)
        devices = all;
    if (devices & ~all || cost[0] == 0)
        return -EINVAL;
    for (uint32_t b = 0; b < batch_max; b++)
        if (cost[b] > COST_MAX || (b && cost[b] < cost[b - 1]))
            return -EINVAL;
    uint32_t m = 0, base = 0;
    while (m < s->models_used && s->models[m].devices)
        m++;
    if (m == s->config.models)
        return -ENOSPC;
    if (m) {
        const struct heap *last = &s->models[m - 1].heap[ARCHIVE];
        base = last->base + last->room;
    }
    s->models[m] = (struct model){
        .heap = {{.base = base}, {.base = base}},
        .batch_max = batch_max,
        .devices = devices,
        .item_ns = cost[0],
    };
    s->models_used += m == s->models_used;
    for (uint32_t d = 0; d < s->config.devices; d++)
        for (uint32_t b = 0; b < batch_max; b++)
            *cost_of(s, m, d, b + 1) =
                (struct cost){.first = cost[b], .mean = cost[b], .upper = cost[b]};
    model->id = m;
    return 0;
}

int edge_sched_set_device(struct edge_sched *s, edge_sched_model model, uint32_t device,
                          const edge_ns *cost)
{
    if (!s || !edge_sched_has_model(s, model.id) || device >= s->config.devices)
        return -EINVAL;
    struct model *m = &s->models[model.id];
    if (!cost) {
        if (!(m->devices & ~(1u << device)))
            return -EBUSY;
        m->devices &= ~(1u << device);
        return 0;
    }
    for (uint32_t b = 0; b < m->batch_max; b++)
        if (!cost[b] || cost[b] > COST_MAX || (b && cost[b] < cost[b - 1]))
            return -EINVAL;
    for (uint32_t b = 0; b < m->batch_max; b++)
        *cost_of(s, model.id, device, b + 1) =
            (struct cost){.first = cost[b], .mean = cost[b], .upper = cost[b]};
    if (!(m->devices >> device & 1))
        edge_sched_share_restart(s);
    m->devices |= 1u << device;
    return 0;
}

/* The shortest deadline that a job can be sure to meet on an otherwise idle node. With a single
 * device, it may have to wait for a one-item batch of another model, which is not preempted. */
static edge_ns shortest_deadline(const struct edge_sched *s, uint32_t model)
{
    edge_ns blocking = 0;
    uint32_t devices = s->models[model].devices;
    if (!(devices & (devices - 1)))
        for (uint32_t m = 0; m < s->models_used; m++) {
            const struct model *other = &s->models[m];
            if (m == model || !(other->devices & devices) ||
                !(other->heap[LIVE].room + other->heap[ARCHIVE].room))
                continue;
            edge_ns minimum = edge_sched_min_cost(s, m, 1);
            if (minimum > blocking)
                blocking = minimum;
        }
    return blocking + edge_sched_min_cost(s, model, 1);
}

int edge_sched_add_stream(struct edge_sched *s, const edge_sched_stream_spec *spec,
                          edge_sched_stream *stream, edge_ns *needed)
{
    if (!s || !spec || !stream || !edge_sched_has_app(s, spec->app.id) ||
        !edge_sched_has_model(s, spec->model.id) || spec->depth < 1)
        return -EINVAL;
    edge_ns minimum = shortest_deadline(s, spec->model.id);
    if (spec->deadline < minimum) {
        if (needed)
            *needed = minimum;
        return -EDQUOT;
    }
    uint32_t index = s->stream_free;
    if (index != NONE)
        s->stream_free = s->streams[index].next_free;
    else if (s->streams_used < s->config.streams)
        index = s->streams_used++;
    else
        return -ENOSPC;
    struct stream *at = &s->streams[index];
    *at = (struct stream){.period = spec->period,
                          .deadline = spec->deadline,
                          .app = spec->app.id,
                          .model = spec->model.id,
                          .depth = spec->depth,
                          .generation = at->generation,
                          .head = NONE,
                          .tail = NONE,
                          .place = NONE,
                          .used = true};
    edge_sched_lane_grow(s, at->model, s->apps[at->app].kind);
    stream->id = at->generation << 20 | index;
    return 0;
}

int edge_sched_get_stats(const struct edge_sched *s, edge_sched_stats *stats)
{
    if (!s || !stats)
        return -EINVAL;
    *stats = s->stats;
    return 0;
}

int edge_sched_get_app_stats(const struct edge_sched *s, edge_sched_app app,
                             edge_sched_app_stats *stats)
{
    if (!s || !stats || !edge_sched_has_app(s, app.id))
        return -EINVAL;
    const struct app *a = &s->apps[app.id];
    *stats = (edge_sched_app_stats){.arrived = a->arrived,
                                    .done = a->done,
                                    .dropped = a->dropped,
                                    .busy_ns = a->busy_ns,
                                    .keep_ppm = (uint32_t)((uint64_t)a->keep * 1000000 / ONE)};
    return 0;
}

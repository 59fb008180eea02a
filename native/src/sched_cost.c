/* sched_cost.c - estimates the cost of batches from their measured durations. */
#include "sched_state.h"

/* Tracks the mean and the 63/64 quantile of a batch's duration. The quantile moves in steps
 * proportional to the current spread: up by 63/64 of a step if the batch took longer, and down by
 * 1/64 otherwise. It therefore settles where one batch in 64 takes longer. */
static void track(struct cost *c, edge_ns duration)
{
    /* One outlier must not make the scheduler refuse work for minutes; a real change repeats. */
    if (duration > 4 * c->mean)
        duration = 4 * c->mean;
    edge_ns deviation = duration > c->mean ? duration - c->mean : c->mean - duration;
    uint32_t rate = c->samples < 7 ? c->samples + 1 : 8;
    c->mean = duration > c->mean ? c->mean + deviation / rate : c->mean - deviation / rate;
    c->spread = deviation > c->spread ? c->spread + (deviation - c->spread) / 8
                                      : c->spread - (c->spread - deviation) / 8;
    edge_ns step = c->spread;
    if (c->upper > c->mean && (c->upper - c->mean) / 2 > step)
        step = (c->upper - c->mean) / 2;
    if (duration > c->upper)
        c->upper += step - step / 64;
    else if (c->upper - duration < step / 64)
        c->upper = duration;
    else
        c->upper -= step / 64;
    if (c->samples == 0)
        c->upper = c->mean;
    if (c->upper < c->mean)
        c->upper = c->mean;
    c->samples++;
}

/* a * b / c where all are at most COST_MAX, without 128-bit arithmetic: exact if b is a multiple of
 * c, else to one part in 4 million. */
static edge_ns scale(edge_ns a, edge_ns b, edge_ns c)
{
    edge_ns whole = a * (b / c), rest = b % c;
    for (; rest >> 23; c >>= 1)
        rest >>= 1;
    return whole + a * rest / c;
}

/* A batch size that never ran is assumed to scale like the size that was just measured. */
static void infer(struct cost *c, uint32_t from, uint32_t size)
{
    edge_ns mean = scale(c[size].first, c[from].mean, c[from].first);
    edge_ns upper = scale(c[size].first, c[from].upper, c[from].first);
    c[size].mean = mean ? mean : 1;
    c[size].upper = upper > c[size].mean ? upper : c[size].mean;
}

void edge_sched_learn(struct edge_sched *s, uint32_t model, uint32_t device, uint32_t items,
                      edge_ns duration, edge_ns now)
{
    struct cost *c = cost_of(s, model, device, 1);
    c->ran = now;
    uint32_t ran = items - 1;
    edge_ns per_item = duration / items;
    uint64_t *recent = &s->models[model].item_ns;
    *recent = per_item > *recent ? *recent + (per_item - *recent) / 16
                                 : *recent - (*recent - per_item) / 16;
    if (duration < c[ran].mean / 4) /* the device has recovered from a slow period */
        edge_sched_share_restart(s);
    track(&c[ran], duration < 1 ? 1 : duration > COST_MAX ? COST_MAX : duration);
    for (uint32_t b = ran + 1; b < s->models[model].batch_max && !c[b].samples; b++)
        infer(c, ran, b);
    for (uint32_t b = ran; b-- > 0 && !c[b].samples;)
        infer(c, ran, b);
    /* Estimates must not fall with the batch size; the newest measurement takes precedence. */
    for (uint32_t b = 0; b < s->models[model].batch_max; b++) {
        if (b < ran ? c[b].upper > c[ran].upper : c[b].upper < c[ran].upper)
            c[b].upper = c[ran].upper;
        if (c[b].mean > c[b].upper)
            c[b].mean = c[b].upper;
    }
}

static void lower_estimates(struct edge_sched *s, uint32_t model, uint32_t device)
{
    struct cost *c = cost_of(s, model, device, 1);
    for (uint32_t b = 0; b < s->models[model].batch_max; b++)
        if (c[b].upper > c[b].mean)
            c[b].upper -= (c[b].upper - c[b].mean) / 8 + 1;
        else if (c[b].samples)
            c[b].upper = c[b].mean -= c[b].mean / 32;
    for (uint32_t b = 1; b < s->models[model].batch_max; b++)
        if (c[b].upper < c[b - 1].upper)
            c[b].upper = c[b - 1].upper;
}

/* A job arrived with `left` until its deadline. If the estimates say that not even an idle device
 * can meet it, no batch would ever run to correct them, so they are lowered when none has run for a
 * while. The same applies to a device that idles while jobs are dropped; it spends at most a
 * sixteenth of its time on such trials. */
void edge_sched_relax(struct edge_sched *s, uint32_t model, uint32_t items, edge_ns left,
                      edge_ns now)
{
    bool hopeless = left < edge_sched_min_cost(s, model, items);
    for (uint32_t d = 0; (hopeless || s->overloaded) && d < s->config.devices; d++) {
        if (!runs_on(s, model, d) || (!hopeless && s->devices[d].batch))
            continue;
        edge_ns estimate = cost_of(s, model, d, items)->upper;
        if (estimate > left && now > cost_of(s, model, d, 1)->ran + (hopeless ? 1 : 16) * estimate)
            lower_estimates(s, model, d);
    }
}

edge_ns edge_sched_min_cost(const struct edge_sched *s, uint32_t model, uint32_t items)
{
    edge_ns minimum = NEVER;
    for (uint32_t d = 0; d < s->config.devices; d++)
        if (runs_on(s, model, d) && cost_of(s, model, d, items)->upper < minimum)
            minimum = cost_of(s, model, d, items)->upper;
    return minimum;
}

edge_ns edge_sched_cost(const struct edge_sched *s, edge_sched_model model, uint32_t device,
                        uint32_t items, edge_ns *upper)
{
    if (!s || !edge_sched_has_model(s, model.id) || device >= s->config.devices || items < 1 ||
        items > s->models[model.id].batch_max || !runs_on(s, model.id, device))
        return 0;
    const struct cost *c = cost_of(s, model.id, device, items);
    if (upper)
        *upper = c->upper;
    return c->mean;
}

/* sched_share.c - fair sharing between applications and streams under overload. */
#include "sched_state.h"

/* Each live stream has a debt. An arriving job adds the fraction that its application is entitled
 * to (keep), and a served job subtracts 1. Without overload, keep is 1. Otherwise the device time
 * that live jobs actually received, which reflects batching efficiency, is divided among the
 * applications by weighted max-min fairness. */

/* Entitlements exceed the served time by one part in MARGIN. More favours applications that fill
 * batches well; less makes batches small, and they then stay small. */
#define MARGIN 10
#define WINDOW_NS 250000000
#define WINDOW_JOBS 64
#define DEBT_MAX (16 * ONE)

static void divide(struct edge_sched *s)
{
    uint64_t left = 0, weights = 0;
    for (uint32_t a = 0; a < s->apps_used; a++)
        if (s->apps[a].kind == LIVE) {
            left += s->apps[a].served_ns;
            s->apps[a].keep = 0;
            weights += s->apps[a].demand_ns ? s->apps[a].weight : 0;
        }
    left += left / MARGIN;
    for (bool again = true; again && weights;) {
        again = false;
        uint64_t per_weight = left / weights;
        for (uint32_t a = 0; a < s->apps_used; a++) {
            struct app *app = &s->apps[a];
            if (app->kind == ARCHIVE || app->keep || !app->demand_ns ||
                app->demand_ns > per_weight * app->weight)
                continue;
            app->keep = ONE;
            left -= app->demand_ns;
            weights -= app->weight;
            again = true;
        }
    }
    for (uint32_t a = 0; a < s->apps_used; a++) {
        struct app *app = &s->apps[a];
        if (app->kind == LIVE && !app->keep)
            app->keep = app->demand_ns
                            ? (uint32_t)(left / weights * app->weight / (app->demand_ns / ONE + 1))
                            : ONE;
    }
}

/* Evens out what the streams' debts leave uneven between applications: one that receives less of
 * its entitlement than the others gets a higher value for its jobs. */
static void boost(struct edge_sched *s)
{
    uint64_t owed = 0, served = 0;
    for (uint32_t a = 0; a < s->apps_used; a++) {
        owed += s->apps[a].demand_ns / ONE * s->apps[a].keep;
        served += s->apps[a].served_ns;
    }
    if (owed < 1000 || served < 1000)
        return;
    int64_t mean = (int64_t)(served / (owed / 1000));
    for (uint32_t a = 0; a < s->apps_used; a++) {
        struct app *app = &s->apps[a];
        uint64_t due = app->demand_ns / ONE * app->keep;
        if (app->kind == ARCHIVE || due < 1000)
            continue;
        int64_t shortfall = mean - (int64_t)(app->served_ns / (due / 1000));
        int64_t value = app->boost + (int64_t)app->boost * shortfall / 4000;
        app->boost = value < ONE / 8 ? ONE / 8 : value > 8 * ONE ? 8 * ONE : (uint32_t)value;
    }
}

static void advance_window(struct edge_sched *s, edge_ns now)
{
    if (now - s->window_start < WINDOW_NS || s->window_arrived < WINDOW_JOBS)
        return;
    s->overloaded = s->window_lost > s->window_arrived / 32;
    if (s->overloaded) {
        divide(s);
        boost(s);
    }
    for (uint32_t a = 0; a < s->apps_used; a++) {
        if (!s->overloaded)
            s->apps[a].keep = s->apps[a].boost = ONE;
        s->apps[a].demand_ns -= s->apps[a].demand_ns / 4;
        s->apps[a].served_ns -= s->apps[a].served_ns / 4;
    }
    s->window_start = now;
    s->window_arrived = s->window_lost = 0;
}

void edge_sched_share_arrived(struct edge_sched *s, struct stream *stream, uint32_t items,
                              edge_ns now)
{
    struct app *app = &s->apps[stream->app];
    if (app->kind == ARCHIVE)
        return;
    s->window_arrived++;
    app->demand_ns += items * s->models[stream->model].item_ns;
    stream->debt += (int32_t)app->keep;
    if (stream->debt > DEBT_MAX)
        stream->debt = DEBT_MAX;
    stream->starvation += (int32_t)app->keep;
    if (stream->starvation > DEBT_MAX)
        stream->starvation = DEBT_MAX;
    advance_window(s, now);
}

bool edge_sched_share_admits(struct edge_sched *s, struct stream *stream)
{
    return s->apps[stream->app].keep == ONE || stream->debt > -ONE;
}

/* A device was added or became faster, so past service understates the capacity. */
void edge_sched_share_restart(struct edge_sched *s)
{
    for (uint32_t a = 0; a < s->apps_used; a++) {
        s->apps[a].keep = s->apps[a].boost = ONE;
        s->apps[a].demand_ns = s->apps[a].served_ns = 0;
    }
    s->overloaded = false;
    s->window_arrived = s->window_lost = 0;
}

void edge_sched_share_served(struct edge_sched *s, struct stream *stream, uint32_t items)
{
    struct app *app = &s->apps[stream->app];
    if (app->kind == ARCHIVE)
        return;
    app->served_ns += items * s->models[stream->model].item_ns;
    stream->debt -= ONE;
    stream->starvation = 0;
    if (stream->debt < -2 * ONE)
        stream->debt = -2 * ONE;
}

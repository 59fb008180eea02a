/* The scheduler's cost per frame: submit + its share of next and done, at 1,000 streams, 20
 * models, batches of 8, with the queue of every stream filled again as soon as it is served. Once
 * with deadlines that all can be met, once with four times the load that can be served.
 *
 * usage: sched_bench [--json]   Exit 1 if a frame costs more than 250 ns in the first case. */
#include <edgesdk/sched.h>

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define STREAMS 1000
#define MODELS 20
#define BATCH 8
#define ROUNDS 15
#define BATCHES 10000
#define DROPS 64 /* collected after each batch, at most */
#define LIMIT 250.0
#define EXIT_ERROR 2

/* Times in nanoseconds. */
#define MS UINT64_C(1000000)
#define SECOND (1000 * MS)
#define FIRST_ITEM_COST (11 * MS / 2)
#define FURTHER_ITEM_COST (3 * MS / 2)
#define BATCH_TIME (FIRST_ITEM_COST + (BATCH - 1) * FURTHER_ITEM_COST)
#define FEASIBLE_DEADLINE (4 * SECOND)
#define OVERLOAD_DEADLINE (SECOND / 2)
#define DEADLINE_STAGGER 1000 /* between the first jobs of two streams */
#define UNMEASURED 1e9

enum { FEASIBLE, OVERLOAD, KINDS };

static void need(int result)
{
    if (result >= 0)
        return;
    fprintf(stderr, "sched_bench: %s\n", edge_strerror(result));
    exit(EXIT_ERROR);
}

/* CPU time, so that other processes do not count. */
static uint64_t clock_ns(void)
{
    struct timespec t;
    clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &t);
    return (uint64_t)t.tv_sec * SECOND + (uint64_t)t.tv_nsec;
}

static edge_sched_stream streams[STREAMS];

static edge_sched *build(edge_ns deadline)
{
    edge_sched *sched;
    edge_sched_app app;
    edge_sched_model models[MODELS];
    edge_ns cost[BATCH];
    need(edge_sched_create(NULL, &sched));
    need(edge_sched_add_app(sched, &(edge_sched_app_spec){.weight = 1, .archive = 0}, &app));
    for (int b = 0; b < BATCH; b++)
        cost[b] = FIRST_ITEM_COST + FURTHER_ITEM_COST * (edge_ns)b;
    for (int m = 0; m < MODELS; m++)
        need(edge_sched_add_model(sched, cost, BATCH, 0, &models[m]));
    for (uint32_t i = 0; i < STREAMS; i++) {
        edge_sched_stream_spec spec = {
            .app = app, .model = models[i % MODELS], .period = 0, .deadline = deadline, .depth = 1};
        need(edge_sched_add_stream(sched, &spec, &streams[i], NULL));
    }
    return sched;
}

/* Returns nanoseconds per submitted frame; *size is the mean batch size. */
static double measure(edge_ns deadline, double *size)
{
    edge_sched *sched = build(deadline);
    edge_ns now = 0;
    edge_sched_job jobs[STREAMS];
    edge_sched_drop drops[DROPS];
    edge_sched_batch batch;
    uint64_t frames = 0, ran = 0;
    for (uint32_t i = 0; i < STREAMS; i++)
        jobs[i] = (edge_sched_job){.stream = streams[i],
                                   .items = 1,
                                   .job = i,
                                   .deadline = deadline + i * DEADLINE_STAGGER};
    need(edge_sched_submit(sched, jobs, STREAMS, now));
    uint64_t began = clock_ns();
    for (int n = 0; n < BATCHES; n++) {
        uint32_t again = 0;
        need(edge_sched_next(sched, 0, &batch, now));
        now += BATCH_TIME;
        if (batch.count)
            need(edge_sched_done(sched, batch.id, BATCH_TIME, 1, now));
        ran += batch.count;
        for (uint32_t i = 0; i < batch.count; i++)
            jobs[again++].job = batch.jobs[i];
        int dropped = edge_sched_drops(sched, drops, DROPS);
        for (int i = 0; i < dropped; i++)
            jobs[again++].job = drops[i].job;
        for (uint32_t i = 0; i < again; i++) {
            jobs[i].stream = streams[jobs[i].job];
            jobs[i].deadline = now + deadline;
        }
        need(edge_sched_submit(sched, jobs, again, now));
        frames += again;
    }
    uint64_t took = clock_ns() - began;
    edge_sched_destroy(sched);
    *size = (double)ran / BATCHES;
    return (double)took / (double)frames;
}

int main(int argc, char **argv)
{
    double best[KINDS] = {UNMEASURED, UNMEASURED}, size[KINDS] = {0};
    const edge_ns deadline[KINDS] = {FEASIBLE_DEADLINE, OVERLOAD_DEADLINE};
    for (int round = 0; round < ROUNDS; round++)
        for (int kind = 0; kind < KINDS; kind++) {
            double ns = measure(deadline[kind], &size[kind]);
            if (ns < best[kind])
                best[kind] = ns;
        }
    if (argc > 1 && !strcmp(argv[1], "--json"))
        printf("{\"schema\": 1, \"benchmark\": \"sched\", \"feasible_ns\": %.1f, "
               "\"overload_ns\": %.1f, \"limit_ns\": %.0f}\n",
               best[FEASIBLE], best[OVERLOAD], LIMIT);
    else
        printf("%d streams, %d models, batch up to %d, least of %d rounds\n"
               "all can be met   %6.1f ns a frame, mean batch %.1f (reach: %.0f)\n"
               "four times load  %6.1f ns a frame, mean batch %.1f\n",
               STREAMS, MODELS, BATCH, ROUNDS, best[FEASIBLE], size[FEASIBLE], LIMIT,
               best[OVERLOAD], size[OVERLOAD]);
    return best[FEASIBLE] > LIMIT;
}

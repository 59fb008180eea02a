/* sched.h - the deadline scheduler for a node's accelerators.
 *
 * The scheduler only makes decisions: it has no clock, thread, lock or file. Calls take the time as
 * `now`, from any monotonic clock (edgesdk uses CLOCK_MONOTONIC), so production, tests and the
 * simulator run the same code. It uses only integer arithmetic and is deterministic on every
 * platform.
 *
 * A job is a group of 1 to EDGE_SCHED_BATCH_MAX items (frames or crops) for one model. It is
 * submitted to a stream, waits in the stream's queue, and ends exactly once: in a batch reported
 * with edge_sched_done(), or in edge_sched_drops(). A device runs one batch at a time, without
 * preemption.
 *
 * The policy is earliest deadline first, and never starts a job that cannot meet its deadline. A
 * batch grows as long as all of its jobs still meet their deadlines. A slower device leaves a job
 * to a device that would finish it sooner, unless jobs were dropped recently. Under overload, each
 * application gets its weighted max-min share, divided evenly among its streams, and archive
 * applications get the remainder. Time can be reserved for other nodes with edge_sched_reserve().
 *
 * The functions are neither thread-safe nor async-signal-safe: the caller must serialize all calls
 * on a scheduler. They never block, and do not allocate after creation. NULL is allowed only where
 * stated. Unless stated otherwise, they return 0 or more on success, -EINVAL for an argument out of
 * range or an invalid handle, and -ENOSPC if a pool is full.
 */
#ifndef EDGESDK_SCHED_H
#define EDGESDK_SCHED_H

#include <edgesdk/edgesdk.h>

#ifdef __cplusplus
extern "C" {
#endif

/* cffi: begin */
#define EDGE_SCHED_BATCH_MAX 32
#define EDGE_SCHED_DEVICES_MAX 8

#define EDGE_DROP_DEADLINE 1 /* could not meet its deadline */
#define EDGE_DROP_QUEUE 2    /* displaced by a newer job of its stream */
#define EDGE_DROP_THINNED 3  /* overload: its stream has used its share */
#define EDGE_DROP_SHUTDOWN 4 /* its stream was removed, or edge_sched_shutdown() */

typedef struct edge_sched edge_sched;

/* Handles. The ids of removed streams and ended reservations are not reused for a long time. */
typedef struct {
    uint32_t id;
} edge_sched_app;
typedef struct {
    uint32_t id;
} edge_sched_model;
typedef struct {
    uint32_t id;
} edge_sched_stream;
typedef struct {
    uint64_t id;
} edge_sched_reservation;

/* Pool sizes. 0 selects the default in brackets. */
typedef struct {
    uint32_t devices;         /* [1] at most EDGE_SCHED_DEVICES_MAX */
    uint32_t apps;            /* [64] */
    uint32_t models;          /* [32] at most 64 */
    uint32_t streams;         /* [1024] */
    uint32_t jobs;            /* [8192] queued, running, and dropped but not yet collected */
    uint32_t reservations;    /* [256] open, and claimed but not yet running */
    edge_ns archive_batch_ns; /* [10 ms] longest archive batch of more than one job */
    edge_ns grace_ns;         /* [100 ms] a reservation expires this long after its release */
} edge_sched_config;

typedef struct {
    uint32_t weight;  /* share under overload, relative to other applications: 1 to 1000000 */
    uint32_t archive; /* nonzero: gets the capacity that live applications leave, at least 1 % */
} edge_sched_app_spec;

typedef struct {
    edge_sched_app app;
    edge_sched_model model;
    edge_ns period;   /* expected time between jobs; 0 if unknown */
    edge_ns deadline; /* time from a job's arrival to its deadline, for the admission test */
    uint32_t depth;   /* queue length; 1 = only the latest. A new job displaces the oldest */
} edge_sched_stream_spec;

typedef struct {
    edge_sched_stream stream;
    uint32_t items;   /* 1 to the model's largest batch */
    uint64_t job;     /* opaque id chosen by the caller */
    edge_ns deadline; /* absolute time on the clock of `now` */
} edge_sched_job;

typedef struct {
    uint64_t id; /* for edge_sched_done() */
    edge_sched_model model;
    uint32_t items;
    uint32_t count; /* number of entries in jobs[] */
    uint32_t device;
    edge_ns ends;       /* expected completion time, based on the upper cost estimate */
    edge_ns wait_until; /* if count is 0: the latest time to call again; 0 = idle */
    uint64_t jobs[32];  /* EDGE_SCHED_BATCH_MAX */
} edge_sched_batch;

typedef struct {
    uint64_t job;
    uint32_t reason; /* EDGE_DROP_* */
} edge_sched_drop;

typedef struct {
    uint64_t submitted; /* = done + dropped + queued + running, after every call */
    uint64_t done;      /* includes late and failed */
    uint64_t late;
    uint64_t failed;
    uint64_t dropped[5]; /* by EDGE_DROP_*; [0] is their sum */
    uint64_t queued;
    uint64_t running;
    uint64_t batches;
    uint64_t items;
    uint64_t busy_ns; /* device time of completed batches */
    uint64_t reserved;
    uint64_t reservations; /* total made; includes cancelled, expired and claimed */
    uint64_t cancelled;
    uint64_t expired;
    uint64_t claimed;
    uint64_t broken; /* reserved jobs that arrived in time but were late or dropped */
} edge_sched_stats;

typedef struct {
    uint64_t arrived; /* jobs submitted */
    uint64_t done;
    uint64_t dropped;
    uint64_t busy_ns;  /* its items' share of the device time of their batches */
    uint32_t keep_ppm; /* fraction of its jobs that it is entitled to; 1000000 = all */
} edge_sched_app_stats;

/* Returns the bytes that a scheduler with this configuration needs, or 0 if it is out of range. */
EDGE_API size_t edge_sched_size(const edge_sched_config *config);

/* Initializes a scheduler in `memory`, which must have edge_sched_size() bytes, be aligned to 8 and
 * outlive the scheduler. Does not allocate and needs no destroy. *sched points into `memory`. */
EDGE_API int edge_sched_init(void *memory, size_t size, const edge_sched_config *config,
                             edge_sched **sched);

/* Allocates and initializes a scheduler, or returns -ENOMEM. A NULL config selects all defaults.
 * Free it with edge_sched_destroy(), which accepts NULL and discards any remaining jobs. */
EDGE_API int edge_sched_create(const edge_sched_config *config, edge_sched **sched);
EDGE_API void edge_sched_destroy(edge_sched *sched);

/* Adds an application. Applications and models remain until they are removed. */
EDGE_API int edge_sched_add_app(edge_sched *sched, const edge_sched_app_spec *spec,
                                edge_sched_app *app);

/* Adds a model. `cost` holds the initial estimates for batches of 1 to batch_max items, and must be
 * positive and non-decreasing. `devices` is a mask of the devices that can run it (bit n = device
 * n; 0 = all). Costs are updated per device from edge_sched_done(). */
EDGE_API int edge_sched_add_model(edge_sched *sched, const edge_ns *cost, uint32_t batch_max,
                                  uint32_t devices, edge_sched_model *model);

/* Enables the model on `device`, or resets its estimates there. `cost` holds the initial estimates
 * for batches of 1 to batch_max items. A NULL cost disables the model on that device and moves its
 * queued and reserved jobs to its other devices; returns -EBUSY if there are none. */
EDGE_API int edge_sched_set_device(edge_sched *sched, edge_sched_model model, uint32_t device,
                                   const edge_ns *cost);

/* Adds a stream of jobs. Returns -EDQUOT if its deadline cannot be guaranteed even on an idle node,
 * that is, if it is shorter than the cost of one item plus a one-item batch of another model that
 * may run first. In that case *needed, if not NULL, receives the shortest possible deadline. */
EDGE_API int edge_sched_add_stream(edge_sched *sched, const edge_sched_stream_spec *spec,
                                   edge_sched_stream *stream, edge_ns *needed);

/* Removes a stream. Its queued jobs are dropped (EDGE_DROP_SHUTDOWN); running jobs complete. */
EDGE_API int edge_sched_remove_stream(edge_sched *sched, edge_sched_stream stream);

/* Remove an application without streams, or a model without streams and reservations. Both return
 * -EBUSY if it is still in use or has a running job. The handle may be reused afterwards. */
EDGE_API int edge_sched_remove_app(edge_sched *sched, edge_sched_app app);
EDGE_API int edge_sched_remove_model(edge_sched *sched, edge_sched_model model);

/* Changes an application's weight. */
EDGE_API int edge_sched_set_weight(edge_sched *sched, edge_sched_app app, uint32_t weight);

/* Submits all n jobs or none. Returns the number of jobs queued; the others appear in
 * edge_sched_drops(), as do any older jobs that were displaced.
 * Errors: -EINVAL, -ENOSPC (collect the drops), -EOVERFLOW (`now` exceeds 2^62). */
EDGE_API int edge_sched_submit(edge_sched *sched, const edge_sched_job *jobs, uint32_t n,
                               edge_ns now);

/* Fills in the batch that `device` should run now. Returns its number of jobs, 0 if there is none
 * (see wait_until), or -EBUSY if the device's previous batch is not done. If a device is measured
 * to be slower after switching models, it switches as rarely as the deadlines allow. */
EDGE_API int edge_sched_next(edge_sched *sched, uint32_t device, edge_sched_batch *batch,
                             edge_ns now);

/* Reports that a batch completed after `took` of device time. The cost estimate is updated only if
 * `ok` is nonzero. Returns -ENOENT if no such batch is running. */
EDGE_API int edge_sched_done(edge_sched *sched, uint64_t batch, edge_ns took, int ok, edge_ns now);

/* Removes up to n dropped jobs, oldest first, stores them in `drops` and returns their number. */
EDGE_API int edge_sched_drops(edge_sched *sched, edge_sched_drop *drops, uint32_t n);

/* Drops all queued jobs and cancels all reservations. Later submissions are dropped immediately.
 * Running batches complete. */
EDGE_API int edge_sched_shutdown(edge_sched *sched);

/* Tests an offer from another node: would a job whose data arrives by `release` finish by
 * `deadline`, without breaking a reservation or making a queued job miss a deadline that it would
 * otherwise meet? The test runs the policy on a copy of the state, with upper cost estimates and no
 * further arrivals, and changes nothing. Returns 0 and sets *ends (may be NULL) if the job fits, or
 * -EAGAIN if not. */
EDGE_API int edge_sched_quote(edge_sched *sched, edge_sched_model model, uint32_t items,
                              edge_ns release, edge_ns deadline, edge_ns now, edge_ns *ends);

/* Like edge_sched_quote(), but also reserves the time. If the reservation is claimed by `release`
 * and no batch exceeds its upper estimate, the job finishes by `deadline` regardless of other
 * calls. */
EDGE_API int edge_sched_reserve(edge_sched *sched, edge_sched_model model, uint32_t items,
                                edge_ns release, edge_ns deadline, edge_ns now,
                                edge_sched_reservation *reservation, edge_ns *ends);

/* Converts a reservation whose data has arrived into a submitted job, and returns 1 if it is
 * queued. A claim after the release time must pass the test again; if it fails, the result is 0 and
 * the job is dropped with EDGE_DROP_DEADLINE. Returns -ENOENT, and submits nothing, if the
 * reservation has expired or was cancelled. */
EDGE_API int edge_sched_claim(edge_sched *sched, edge_sched_reservation reservation, uint64_t job,
                              edge_ns now);

/* Cancels a reservation. Returns -ENOENT if it was already claimed, expired or cancelled. */
EDGE_API int edge_sched_cancel(edge_sched *sched, edge_sched_reservation reservation);

/* Removes the reservations whose data did not arrive by release + grace_ns, and returns their
 * number. edge_sched_next(), _quote() and _reserve() also do this. */
EDGE_API int edge_sched_expire(edge_sched *sched, edge_ns now);

/* Returns the mean cost of a batch, or 0 if there is no such batch. Stores the upper estimate in
 * *upper if it is not NULL. */
EDGE_API edge_ns edge_sched_cost(const edge_sched *sched, edge_sched_model model, uint32_t device,
                                 uint32_t items, edge_ns *upper);

EDGE_API int edge_sched_get_stats(const edge_sched *sched, edge_sched_stats *stats);
EDGE_API int edge_sched_get_app_stats(const edge_sched *sched, edge_sched_app app,
                                      edge_sched_app_stats *stats);
/* cffi: end */

#ifdef __cplusplus
}
#endif
#endif

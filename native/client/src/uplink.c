#include "uplink.h"

/* The rate is that of the last so many bytes or of so much busy time, whichever is less. */
#define WINDOW_BYTES (128 << 10)
#define WINDOW_TIME (500 * MS)
/* It is known after either of these. */
#define EVIDENCE_BYTES (16 << 10)
#define EVIDENCE_TIME (100 * MS)
/* More than the pings of other connections deliver while a frozen node stalls an upload. */
#define PROGRESS_BYTES 1024
/* Then an image is sent whatever the prediction, which shows whether the uplink has recovered. */
#define STALE_AFTER SECOND
#define OVERLAP (4 * UPLINK_POLL)

static bool is_stale(const struct uplink *uplink, edge_ns now)
{
    return now >= uplink->measured_at + STALE_AFTER;
}

static void add_sample(struct uplink *uplink, struct uplink_sample sample, edge_ns now)
{
    struct uplink_sample *recent = &uplink->recent;
    if (is_stale(uplink, now)) {
        *recent = (struct uplink_sample){0};
    }
    recent->bytes += sample.bytes;
    recent->time += sample.time;
    uplink->measured_at = now;

    if (recent->bytes > WINDOW_BYTES) {
        recent->time = recent->time * WINDOW_BYTES / recent->bytes;
        recent->bytes = WINDOW_BYTES;
    }
    if (recent->time > WINDOW_TIME) {
        recent->bytes = recent->bytes * WINDOW_TIME / recent->time;
        recent->time = WINDOW_TIME;
    }
}

void edge_uplink_observe(struct uplink *uplink, uint64_t delivered, uint64_t backlog, edge_ns now)
{
    bool was_busy = uplink->backlog >= UPLINK_BUSY_BYTES;
    bool is_busy = backlog >= UPLINK_BUSY_BYTES;
    edge_ns elapsed = now - uplink->observed_at;
    uplink->backlog = backlog;
    uplink->observed_at = now;

    if (was_busy) {
        /* If this thread ran late, the uplink may have been idle for most of that time. */
        uplink->incomplete.time += is_busy ? elapsed : MIN(elapsed, UPLINK_POLL);
        uplink->incomplete.bytes += delivered;
    }
    bool has_progressed = uplink->incomplete.bytes >= PROGRESS_BYTES;
    if (has_progressed) {
        add_sample(uplink, uplink->incomplete, now);
    }
    /* A stall that ends without progress was a frozen node's, and says nothing about the uplink. */
    if (has_progressed || !is_busy) {
        uplink->incomplete = (struct uplink_sample){0};
    }
}

uint64_t edge_uplink_rate(const struct uplink *uplink)
{
    struct uplink_sample recent = uplink->recent;
    if (recent.bytes < EVIDENCE_BYTES && recent.time < EVIDENCE_TIME) {
        return 0;
    }
    return recent.bytes * SECOND / MAX(recent.time, 1);
}

edge_ns edge_uplink_time(const struct uplink *uplink, uint64_t bytes, edge_ns now)
{
    uint64_t rate = edge_uplink_rate(uplink);
    return rate == 0 || is_stale(uplink, now) ? 0 : bytes * SECOND / rate;
}

bool edge_uplink_has_room(const struct uplink *uplink, edge_ns round_trip, edge_ns now)
{
    if (uplink->backlog < UPLINK_BUSY_BYTES) {
        return true;
    }
    edge_ns remaining = edge_uplink_time(uplink, uplink->backlog, now);
    bool is_stalled = uplink->incomplete.time > round_trip + OVERLAP;
    return remaining > 0 && remaining <= round_trip + OVERLAP && !is_stalled;
}

enum uplink_arrival edge_uplink_predict(const struct uplink *uplink, uint64_t bytes,
                                        edge_ns submitted_at, edge_ns deadline, edge_ns now)
{
    edge_ns upload = edge_uplink_time(uplink, uplink->backlog + bytes, now);
    edge_ns margin = upload / 8;
    edge_ns arrival = now + upload + margin;
    if (arrival >= deadline) {
        return UPLINK_TOO_LATE;
    }
    return arrival <= submitted_at + (deadline - submitted_at) / 4 ? UPLINK_EARLY : UPLINK_IN_TIME;
}

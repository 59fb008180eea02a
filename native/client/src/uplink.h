/* uplink.h - measures the camera's uplink, which all connections share, and predicts uploads.
 * Pure: the time is an argument.
 *
 * An image that the kernel has queued cannot be withdrawn, and concurrent uploads delay each other.
 * So an upload starts only when the previous ones have almost arrived.
 */
#ifndef EDGE_CLIENT_UPLINK_H
#define EDGE_CLIENT_UPLINK_H

#include "base.h"

/* A smaller backlog may be waiting only for a delayed acknowledgement. */
#define UPLINK_BUSY_BYTES 4096
/* No event reports that a node has received data, so a busy uplink is observed this often. */
#define UPLINK_POLL (5 * MS)

struct uplink_sample {
    uint64_t bytes;
    edge_ns time;
};

/* All zero at first. */
struct uplink {
    uint64_t backlog; /* bytes on their way to nodes that respond */
    edge_ns observed_at, measured_at;
    struct uplink_sample recent;     /* of busy time; older parts are scaled down */
    struct uplink_sample incomplete; /* since the last progress */
};

/* Records that nodes have received `delivered` bytes since the last call, and the new backlog. */
void edge_uplink_observe(struct uplink *uplink, uint64_t delivered, uint64_t backlog, edge_ns now);

/* Returns the bytes per second of the latest uploads, or 0 if there have been too few. */
uint64_t edge_uplink_rate(const struct uplink *uplink);

/* Returns the time that `bytes` take, or 0 unless the rate has been measured lately. */
edge_ns edge_uplink_time(const struct uplink *uplink, uint64_t bytes, edge_ns now);

/* Returns whether the next upload should start, so that the uplink does not run idle. */
bool edge_uplink_has_room(const struct uplink *uplink, edge_ns round_trip, edge_ns now);

enum uplink_arrival {
    UPLINK_EARLY, /* so early that newer requests may wait for it */
    UPLINK_IN_TIME,
    UPLINK_TOO_LATE
};

/* Predicts when an image of `bytes` arrives if it is the next one. */
enum uplink_arrival edge_uplink_predict(const struct uplink *uplink, uint64_t bytes,
                                        edge_ns submitted_at, edge_ns deadline, edge_ns now);

#endif

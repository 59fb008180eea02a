/* bell.h - wait on many rings with one thread.
 *
 * A process that reads many rings creates one bell and opens each ring with that bell and a unique
 * tag. Every commit to one of the rings sets its tag and rings the bell. One thread waits on the
 * bell and receives the tags that were set; repeated notifications for a tag are coalesced. Handles
 * do not survive fork() (-EDGE_E_FORKED). A NULL argument returns -EINVAL unless stated otherwise.
 */
#ifndef EDGESDK_BELL_H
#define EDGESDK_BELL_H

#include <edgesdk/edgesdk.h>

#ifdef __cplusplus
extern "C" {
#endif

/* cffi: begin */
#define EDGE_BELL_TAGS 4096

typedef struct edge_bell edge_bell;

/* Creates the bell `name` (at most 63 characters of [a-z0-9._-]) with permissions `mode` (0 means
 * 0600). The caller must close *out. A bell left by a dead process is replaced.
 * Errors: -EBUSY if its owner is alive, -EDGE_E_OWNER if it belongs to another user, -EDGE_E_NAME,
 * -ENOSPC, -ENOMEM, -EMFILE. */
EDGE_API int edge_bell_create(edge_bell **out, const char *name, uint32_t mode);

/* Wakes the waiter, which receives `tag` if it is below EDGE_BELL_TAGS and no tag otherwise.
 * Thread-safe and async-signal-safe. Never blocks, and makes a system call only if a thread is
 * waiting. */
EDGE_API int edge_bell_ring(edge_bell *bell, uint32_t tag);

/* Blocks until the bell rings or `timeout` expires (UINT64_MAX: no timeout). Returns immediately if
 * it has rung since the last wait. Stores up to `n` distinct tags in `tags` and returns their
 * number; the next call returns any others. Returns 0 on timeout, on a signal, on a ring without a
 * tag, or spuriously. Call it from one thread at a time. */
EDGE_API int edge_bell_wait(edge_bell *bell, edge_ns timeout, uint32_t *tags, uint32_t n);

/* Closes and removes the bell. NULL is allowed. Rings that still refer to it notify nobody. */
EDGE_API void edge_bell_close(edge_bell *bell);
/* cffi: end */

#ifdef __cplusplus
}
#endif
#endif

/* The camera without an agent: a cluster detects people, and the camera tracks and counts them. Or
 * the cluster does all of that, for its camera with the URI "client:NAME". */
#ifndef OFFLOAD_H
#define OFFLOAD_H

#include "capture.h"

#include <signal.h>
#include <stdbool.h>

struct offload {
    const char *bundle;
    const char *model; /* or NULL: the frames are only for the cluster's camera */
    bool tiles;
    bool detects;         /* the mock detector's boxes are sent instead of most images */
    unsigned image_every; /* with `detects`, in seconds; 0 for no images */
    const char *seed;     /* or NULL */
    volatile sig_atomic_t *stopped;
};

/* Captures `frames` frames at `rate` FPS, or until *stopped. Prints one line per frame, in capture
 * order, and one per record of measurements. Returns the exit code: 1 if no frame was analysed. */
int offload_run(const struct offload *offload, struct capture *capture, unsigned rate,
                uint64_t frames);

#endif

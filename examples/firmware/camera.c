/* A camera's firmware app: publishes NV12 frames in a ring, and reads the agent's results.
 *
 *   camera NAME [-d /dev/video0 | -f FRAMES.nv12] [-s 640x480] [-r FPS] [-n FRAMES]
 *   camera -b BUNDLE [-m MODEL [-t] | -c] [-a HOST:PORT] [-d ...]
 *
 * Without a device or file it draws a bright square moving over grey. The frame is copied once,
 * into the ring's slot, where the agent reads it. Results come back in the same loop, in ring
 * NAME.results. Either side may be stopped, killed or upgraded while the other runs.
 *
 * With -b, the camera runs no agent: offload.c sends the frames to a cluster and counts people.
 * With -c, the cluster's applications count, and the camera prints their measurements.
 */
#include "capture.h"
#include "offload.h"

#include <edgesdk/results.h>
#include <edgesdk/ring.h>

#include <errno.h>
#include <inttypes.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

static volatile sig_atomic_t stopped;

static void stop(int signal)
{
    (void)signal;
    stopped = 1;
}

static int fail(const char *action, int error)
{
    fprintf(stderr, "camera: %s: %s\n", action, edge_strerror(error));
    return 1;
}

#ifndef EDGE_WITHOUT_RING
static uint64_t now_ns(clockid_t clock)
{
    struct timespec t;
    clock_gettime(clock, &t);
    return (uint64_t)t.tv_sec * 1000000000u + (uint64_t)t.tv_nsec;
}

/* Prints the results since the last call. Opens the results ring once it exists. */
static void print_results(edge_results_reader **results, const char *name)
{
    edge_result batch[8];
    if (!*results && edge_results_open(results, name, 0) < 0) {
        *results = NULL; /* no agent yet */
        return;
    }
    int n = edge_results_take(*results, batch, 8);
    for (int i = 0; i < n; i++) {
        const edge_result *r = &batch[i];
        printf("result app=%s frame=%" PRIu64 " epoch=%u state=%u count=%u", r->application,
               r->frame_sequence, r->frame_epoch, r->state, r->count);
        for (uint32_t k = 0; k < r->items_count; k++) {
            const edge_detection *d = &r->items[k];
            printf(" %s=%.0f,%.0f,%.0f,%.0f@%.2f", d->label, d->x1, d->y1, d->x2, d->y2, d->score);
        }
        printf("\n");
    }
    if (n < 0) { /* the agent exited or was replaced: reopen on the next call */
        edge_results_reader_close(*results);
        *results = NULL;
    }
    fflush(stdout);
}

/* Returns the exit code. */
static int publish(const char *name, struct capture *capture, unsigned rate, uint64_t frames)
{
    uint64_t bytes = (uint64_t)capture->stride * capture->height * 3 / 2;
    edge_ring_config config = {.slot_bytes = bytes, .slots = 6};
    edge_ring_writer *ring;
    int error = edge_ring_create(&ring, name, &config);
    if (error == -EACCES || error == -EPERM || error == -EDGE_E_OWNER) {
        fprintf(stderr,
                "camera: %s: %s; if another user has left the ring's file, remove it: "
                "sudo rm /dev/shm/edgesdk.ring.%s\n",
                name, edge_strerror(error), name);
        return 1;
    }
    if (error < 0)
        return fail(name, error);

    edge_results_reader *results = NULL;
    uint64_t due = now_ns(CLOCK_MONOTONIC);
    while (!stopped && frames > 0) {
        edge_frame frame;
        error = edge_ring_begin(ring, bytes, &frame);
        if (error == -EAGAIN) /* readers momentarily hold every free slot */
            continue;
        if (error < 0)
            break;
        int capture_error = capture_frame(capture, frame.data);
        if (capture_error < 0) {
            edge_ring_abort(ring, &frame);
            if (capture_error == -ENODATA)
                break;
        } else {
            frame.capture_mono_ns = now_ns(CLOCK_MONOTONIC);
            frame.capture_utc_ns = now_ns(CLOCK_REALTIME);
            frame.width = capture->width;
            frame.height = capture->height;
            frame.stride = capture->stride;
            frame.format = EDGE_FORMAT_NV12;
            frame.colour_space = EDGE_COLOUR_BT601;
            frame.colour_range = EDGE_RANGE_LIMITED;
            frame.frame_rate_mhz = rate * 1000;
            error = edge_ring_commit(ring, &frame);
            if (error < 0)
                break;
            frames--;
        }
        print_results(&results, name);
        due += 1000000000u / rate;
        struct timespec t = {(time_t)(due / 1000000000u), (long)(due % 1000000000u)};
        clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &t, NULL);
    }
    print_results(&results, name);
    edge_results_reader_close(results);
    edge_ring_end(ring);
    edge_ring_writer_close(ring, 0); /* the next process (e.g. an upgrade) continues the ring */
    return error < 0 ? fail(name, error) : 0;
}
#endif

static int run(const char *name, const struct offload *offload, struct capture *capture,
               unsigned rate, uint64_t frames)
{
#ifdef WITH_CLIENT
    if (offload->bundle)
        return offload_run(offload, capture, rate, frames);
#endif
#ifndef EDGE_WITHOUT_RING
    if (name)
        return publish(name, capture, rate, frames);
#endif
    (void)offload, (void)capture, (void)rate, (void)frames;
    fprintf(stderr, name ? "camera: this system cannot have a frame ring: use -b BUNDLE\n"
                         : "camera: -b needs the client library: build with `make CLIENT=1`\n");
    return 2;
}

int main(int argc, char **argv)
{
    const char *device = NULL, *file = NULL;
    unsigned width = 640, height = 480, rate = 25;
    uint64_t frames = UINT64_MAX;
    struct offload offload = {.model = "detect, has class person", .stopped = &stopped};
    int option;
    while ((option = getopt(argc, argv, "d:f:s:r:n:b:m:tca:")) != -1) {
        if (option == 'd')
            device = optarg;
        else if (option == 'f')
            file = optarg;
        else if (option == 's' && sscanf(optarg, "%ux%u", &width, &height) == 2)
            continue;
        else if (option == 'r')
            rate = (unsigned)strtoul(optarg, NULL, 10);
        else if (option == 'n')
            frames = strtoull(optarg, NULL, 10);
        else if (option == 'b')
            offload.bundle = optarg;
        else if (option == 'm')
            offload.model = optarg;
        else if (option == 't')
            offload.tiles = true;
        else if (option == 'c')
            offload.model = NULL;
        else if (option == 'a')
            offload.seed = optarg;
        else
            break;
    }
    if (option != -1 || optind + !offload.bundle != argc || rate == 0 || width % 2 || height % 2 ||
        width < 64 || height < 64 || width > 16384 || height > 16384 || (device && file)) {
        fprintf(
            stderr,
            "usage: camera NAME [-d DEVICE | -f FILE] [-s WxH, even] [-r FPS] [-n FRAMES]\n"
            "       camera -b BUNDLE [-m MODEL [-t] | -c] [-a HOST:PORT] [-d, -f, -s, -r, -n]\n");
        return 2;
    }
    struct sigaction action = {.sa_handler = stop};
    sigaction(SIGINT, &action, NULL);
    sigaction(SIGTERM, &action, NULL);

    struct capture capture;
    int error = file ? capture_open_file(&capture, file, width, height)
                     : capture_open(&capture, device, width, height);
    if (error < 0)
        return fail(file ? file : device ? device : "the scene", error);
    int code = run(argv[optind], &offload, &capture, rate, frames);
    capture_close(&capture);
    return code;
}

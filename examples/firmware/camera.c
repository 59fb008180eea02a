/* A camera's firmware app: publishes NV12 frames and H.264 video, and reads the agent's results.
 *
 *   camera NAME [-d /dev/video0 | -f FRAMES.nv12] [-e VIDEO.h264] [-s 640x480] [-r FPS] [-n FRAMES]
 *               [-k]
 *   camera -b BUNDLE [-m MODEL [-t] | -c | -k [-i SECONDS]] [-a HOST:PORT] [-d ...]
 *
 * Without a device or file it draws a bright square moving over grey. A frame is copied only if a
 * reader wants it, and then once, into the slot of ring NAME. Results come back in the same loop,
 * in ring NAME.results. Either side may be stopped, killed or upgraded while the other runs.
 * -n ends the program after so many captured frames, whether they were wanted or not.
 *
 * With -e, a mock encoder gives one access unit of that file for each captured frame. All of them
 * go to NAME.packets, which the agent records. Both files then restart at their end.
 *
 * With -b, the camera runs no agent: offload.c sends the frames to a cluster and counts people.
 * With -c, the cluster's applications count, and the camera prints their measurements.
 *
 * With -k, the camera detects by itself, for model = "camera": a mock detector boxes whatever is
 * bright. The boxes go beside each frame of the ring. With -b too, they go to the cluster, which
 * counts as with -c, and gets an image only every -i seconds (10 by default; 0 means never).
 */
#include "capture.h"
#include "mock_detector.h"
#include "offload.h"

#include <edgesdk/packets.h>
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

struct outputs {
    edge_ring_writer *ring;
    edge_packets_writer *video; /* NULL without an encoder */
    bool has_asked_for_keyframe;
    bool detects;
};

static uint64_t frame_bytes(const struct capture *capture)
{
    return (uint64_t)capture->stride * capture->height * 3 / 2;
}

/* Returns the exit code. */
static int open_outputs(struct outputs *outputs, const char *name, const struct capture *capture,
                        bool has_video)
{
    const char *suffix = "";
    edge_ring_config config = {.slot_bytes = frame_bytes(capture), .slots = 6};
    int error = edge_ring_create(&outputs->ring, name, &config);
    if (error == 0 && has_video) {
        suffix = ".packets";
        edge_packets_config video_config = {.codec = EDGE_CODEC_H264};
        error = edge_packets_create(&outputs->video, name, &video_config);
    }
    if (error == 0)
        return 0;

    edge_ring_writer_close(outputs->ring, 0);
    if (error != -EACCES && error != -EPERM && error != -EDGE_E_OWNER)
        return fail(name, error);
    fprintf(stderr,
            "camera: %s: %s; if another user has left the ring's file, remove it: "
            "sudo rm /dev/shm/edgesdk.ring.%s%s\n",
            name, edge_strerror(error), name, suffix);
    return 1;
}

/* Copies the frame to the ring if it is wanted, and releases it. Returns 0 or an error. */
static int publish_frame(const struct outputs *outputs, struct capture *capture,
                         const struct planes *planes, uint64_t captured_ns, unsigned rate)
{
    edge_ring_writer *ring = outputs->ring;
    if (edge_ring_wanted(ring, captured_ns) == 0) {
        capture_skip(capture);
        return 0;
    }

    edge_frame frame;
    int error = edge_ring_begin(ring, frame_bytes(capture), &frame);
    if (error < 0) {
        capture_skip(capture);
        return error == -EAGAIN ? 0 : error; /* readers momentarily hold every free slot */
    }
    capture_copy(capture, planes, frame.data);
    if (outputs->detects) { /* an empty list too: a frame without one is not analysed */
        edge_detection found;
        edge_ring_set_detections(ring, &frame, &found, mock_detect(capture, planes, &found));
    }
    capture_release(capture);

    frame.capture_mono_ns = captured_ns;
    frame.capture_utc_ns = now_ns(CLOCK_REALTIME) - (now_ns(CLOCK_MONOTONIC) - captured_ns);
    frame.width = capture->width;
    frame.height = capture->height;
    frame.stride = capture->stride;
    frame.format = EDGE_FORMAT_NV12;
    frame.colour_space = EDGE_COLOUR_BT601;
    frame.colour_range = EDGE_RANGE_LIMITED;
    frame.frame_rate_mhz = rate * 1000;
    return edge_ring_commit(ring, &frame);
}

/* A real encoder returns the access unit later, together with the capture time of its frame. */
static void publish_video(struct outputs *outputs, struct mock_encoder *encoder,
                          uint64_t captured_ns)
{
    const uint8_t *unit;
    size_t bytes = mock_encoder_next(encoder, &unit);
    int error = edge_packets_publish(outputs->video, unit, bytes, captured_ns);
    if (error < 0) /* the recording resumes at the next keyframe */
        fprintf(stderr, "camera: a packet of %zu bytes: %s\n", bytes, edge_strerror(error));

    bool is_wanted = edge_packets_keyframe_wanted(outputs->video) == 1;
    if (is_wanted && !outputs->has_asked_for_keyframe) {
        /* Ask a real encoder for an IDR frame here, as with V4L2_CID_MPEG_VIDEO_FORCE_KEY_FRAME.
         * The mock cannot make one, so the reader waits for the file's next. */
        printf("keyframe wanted\n");
        fflush(stdout);
    }
    outputs->has_asked_for_keyframe = is_wanted;
}

/* Returns the exit code. `encoder` may be NULL. */
static int publish(const char *name, struct capture *capture, struct mock_encoder *encoder,
                   bool detects, unsigned rate, uint64_t frames)
{
    struct outputs outputs = {.detects = detects};
    if (open_outputs(&outputs, name, capture, encoder != NULL) != 0)
        return 1;

    int error = 0;
    edge_results_reader *results = NULL;
    uint64_t due = now_ns(CLOCK_MONOTONIC);
    while (!stopped && frames > 0 && error == 0) {
        struct planes planes;
        int capture_error = capture_next(capture, &planes);
        if (capture_error == -ENODATA)
            break;
        if (capture_error == 0) {
            /* One time for both outputs aligns the results with the video. */
            uint64_t captured_ns = now_ns(CLOCK_MONOTONIC);
            error = publish_frame(&outputs, capture, &planes, captured_ns, rate);
            if (encoder)
                publish_video(&outputs, encoder, captured_ns);
            frames--;
        }

        print_results(&results, name);
        due += 1000000000u / rate;
        struct timespec t = {(time_t)(due / 1000000000u), (long)(due % 1000000000u)};
        clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &t, NULL);
    }
    print_results(&results, name);
    edge_results_reader_close(results);

    /* A node ends the camera at this mark. Without it, the next process continues both outputs. */
    if (!stopped && error >= 0)
        edge_ring_end(outputs.ring);
    edge_ring_writer_close(outputs.ring, 0);
    edge_packets_writer_close(outputs.video, 0);
    return error < 0 ? fail(name, error) : 0;
}
#endif

static int run(const char *name, const struct offload *offload, struct capture *capture,
               struct mock_encoder *encoder, unsigned rate, uint64_t frames)
{
#ifdef WITH_CLIENT
    if (offload->bundle)
        return offload_run(offload, capture, rate, frames);
#endif
#ifndef EDGE_WITHOUT_RING
    if (name)
        return publish(name, capture, encoder, offload->detects, rate, frames);
#endif
    (void)offload, (void)capture, (void)encoder, (void)rate, (void)frames;
    fprintf(stderr, name ? "camera: this system cannot have a frame ring: use -b BUNDLE\n"
                         : "camera: -b needs the client library: build with `make CLIENT=1`\n");
    return 2;
}

int main(int argc, char **argv)
{
    const char *device = NULL, *file = NULL, *video = NULL;
    unsigned width = 640, height = 480, rate = 25;
    uint64_t frames = UINT64_MAX;
    struct offload offload = {
        .model = "detect, has class person", .image_every = 10, .stopped = &stopped};
    int option;
    while ((option = getopt(argc, argv, "d:f:e:s:r:n:b:m:tcki:a:")) != -1) {
        if (option == 'd')
            device = optarg;
        else if (option == 'f')
            file = optarg;
        else if (option == 'e')
            video = optarg;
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
        else if (option == 'k')
            offload.detects = true;
        else if (option == 'i')
            offload.image_every = (unsigned)strtoul(optarg, NULL, 10);
        else if (option == 'a')
            offload.seed = optarg;
        else
            break;
    }
    if (offload.detects)
        offload.model = NULL;
    if (option != -1 || optind + !offload.bundle != argc || rate == 0 || width % 2 || height % 2 ||
        width < 64 || height < 64 || width > 16384 || height > 16384 || (device && file) ||
        (video && offload.bundle)) {
        fprintf(stderr,
                "usage: camera NAME [-d DEVICE | -f FILE] [-e H264_FILE] [-s WxH, even] [-r FPS]"
                " [-n FRAMES] [-k]\n"
                "       camera -b BUNDLE [-m MODEL [-t] | -c | -k [-i SECONDS]] [-a HOST:PORT]"
                " [-d, -f, -s, -r, -n]\n");
        return 2;
    }
    struct sigaction action = {.sa_handler = stop};
    sigaction(SIGINT, &action, NULL);
    sigaction(SIGTERM, &action, NULL);

    struct mock_encoder encoder = {0};
    int error = video ? mock_encoder_open(&encoder, video) : 0;
    if (error == -EBADMSG) {
        fprintf(stderr, "camera: %s is not a file of raw H.264; make one with ffmpeg -f h264\n",
                video);
        return 1;
    }
    if (error < 0)
        return fail(video, error);

    struct capture capture;
    error = file ? capture_open_file(&capture, file, width, height)
                 : capture_open(&capture, device, width, height);
    if (error < 0)
        return fail(file ? file : device ? device : "the scene", error);
    capture.loops = video != NULL;

    int code = run(argv[optind], &offload, &capture, video ? &encoder : NULL, rate, frames);
    capture_close(&capture);
    mock_encoder_close(&encoder);
    return code;
}

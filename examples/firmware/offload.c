#include "offload.h"

#include "mock_detector.h"

#include <edgesdk/client.h>
#include <edgesdk/tracker.h>

#include <errno.h>
#include <inttypes.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <time.h>

#define SECOND UINT64_C(1000000000)
#define BUDGET (SECOND / 2)
#define CAMERA_BUDGET SECOND /* for the upload alone, which nothing on the camera waits for */
enum { WINDOW = 8, PEOPLE_MAX = 64, TRACKS_MAX = 256 };

/* Answers arrive in any order, but the tracker needs frames in capture order. They wait here. */
struct frame {
    uint64_t number;
    edge_ns captured;
    bool has_ended;
    edge_answer_details details;
    edge_answer answer; /* its items are invalid after the next take, so the people are copied */
    uint32_t count;
    double boxes[PEOPLE_MAX][4], scores[PEOPLE_MAX];
};

static struct frame window[WINDOW];
static uint64_t submitted, reported, analysed;
static edge_track tracks[TRACKS_MAX];
static edge_tracker tracker = {.high = 0.5,
                               .low = 0.1,
                               .start = 0.6,
                               .overlap = 0.2,
                               .lost = 2e9,
                               .confirm = 2,
                               .tracks = tracks,
                               .capacity = TRACKS_MAX};

static edge_ns now_ns(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (edge_ns)t.tv_sec * SECOND + (edge_ns)t.tv_nsec;
}

/* Returns the number of people in view. */
static int track(const struct frame *frame)
{
    static double scratch[(TRACKS_MAX + EDGE_TRACKER_SPARE) * EDGE_TRACKER_SCRATCH / 8];
    static const int32_t labels[PEOPLE_MAX];
    static edge_ns previous;
    int64_t ids[PEOPLE_MAX];
    uint32_t room = TRACKS_MAX - tracker.count;
    edge_tracker_frame step = {.now = (int64_t)frame->captured,
                               .elapsed = analysed ? (double)(frame->captured - previous) : 0,
                               .retention = tracker.lost,
                               .first = analysed == 0,
                               .count = frame->count < room ? frame->count : room,
                               .boxes = frame->boxes[0],
                               .scores = frame->scores,
                               .labels = labels,
                               .width = frame->details.width,
                               .height = frame->details.height};
    previous = frame->captured;
    return edge_tracker_step(&tracker, &step, ids, scratch, sizeof scratch);
}

static void print_measurements(edge_client *client)
{
    static edge_measurements record;
    while (edge_client_take_measurements(client, &record, 1) == 1) {
        printf("app=%s", record.application);
        for (uint32_t i = 0; i < record.items_count; i++) {
            const edge_value *value = &record.items[i];
            if (value->type == EDGE_VALUE_INTEGER || value->type == EDGE_VALUE_BOOLEAN)
                printf(" %s=%" PRId64, value->name, value->integer);
            else if (value->type == EDGE_VALUE_NUMBER)
                printf(" %s=%g", value->name, value->number);
        }
        printf("\n");
    }
}

static void report(const struct offload *offload, const struct frame *frame)
{
    printf("frame=%" PRIu64 " ", frame->number);
    if (frame->answer.status != EDGE_STATUS_OK) { /* not an empty frame: the tracker skips it */
        printf("%s: %s\n", edge_status_name(frame->answer.status), frame->answer.message);
        return;
    }
    if (offload->model) {
        int people = track(frame);
        printf("people=%d total=%" PRId64 " ", people, tracker.last_id);
    }
    printf("node=%s\n", frame->answer.node);
    analysed++;
}

static void collect(edge_client *client, const struct offload *offload)
{
    edge_answer answer;
    edge_answer_details details;
    while (edge_client_take_with(client, &answer, &details, 1) == 1) {
        struct frame *frame = &window[answer.tag % WINDOW];
        frame->answer = answer;
        frame->details = details;
        frame->has_ended = true;
        for (uint32_t i = 0; i < answer.count && frame->count < PEOPLE_MAX; i++) {
            const edge_item *item = &answer.items[i];
            if (strcmp(item->label, "person") == 0) {
                double box[4] = {item->x1, item->y1, item->x2, item->y2};
                memcpy(frame->boxes[frame->count], box, sizeof box);
                frame->scores[frame->count++] = item->score;
            }
        }
    }
    for (; reported < submitted && window[reported % WINDOW].has_ended; reported++)
        report(offload, &window[reported % WINDOW]);
    print_measurements(client);
    fflush(stdout);
}

static int submit(edge_client *client, const struct offload *offload, const struct capture *capture,
                  const struct planes *planes, uint64_t number, unsigned rate)
{
    struct frame *frame = &window[submitted % WINDOW];
    *frame = (struct frame){.number = number, .captured = now_ns()};
    edge_ns budget = offload->model ? BUDGET : CAMERA_BUDGET;
    edge_request request = {.model = offload->model,
                            .nv12 = planes->luma,
                            .width = capture->width,
                            .height = capture->height,
                            .stride = planes->luma_stride,
                            .colour_space = EDGE_COLOUR_BT601,
                            .colour_range = EDGE_RANGE_LIMITED,
                            .threshold = (float)tracker.low,
                            .deadline_ns = frame->captured + budget,
                            .tag = submitted};
    edge_request_options options = {.capture_ns = frame->captured,
                                    .chroma = planes->chroma,
                                    .chroma_stride = planes->chroma_stride,
                                    .tiles = offload->tiles};
    int error;
    if (offload->detects) {
        edge_detection found;
        edge_detection_list list = {.items = &found,
                                    .count = mock_detect(capture, planes, &found),
                                    .width = capture->width,
                                    .height = capture->height};
        uint64_t frames_per_image = (uint64_t)offload->image_every * rate;
        if (frames_per_image == 0 || (number - 1) % frames_per_image != 0)
            request.nv12 = NULL;
        error = edge_client_submit_detections(client, &request, &options, &list);
    } else {
        error = edge_client_submit_with(client, &request, &options);
    }
    submitted += error == 0;
    return error;
}

int offload_run(const struct offload *offload, struct capture *capture, unsigned rate,
                uint64_t frames)
{
    char message[EDGE_CLIENT_MESSAGE_BYTES];
    edge_client *client;
    edge_client_config config = {.bundle = offload->bundle,
                                 .seeds = &offload->seed,
                                 .seeds_count = offload->seed != NULL,
                                 .slots = WINDOW,
                                 .image_bytes = capture->width * capture->height * 3 / 2,
                                 .error = message};
    if (edge_client_open(&client, &config) < 0) {
        fprintf(stderr, "camera: %s\n", message);
        return 1;
    }

    int error = 0;
    uint64_t number = 0;
    edge_ns due = now_ns();
    while (error == 0 && !*offload->stopped && number < frames) {
        struct planes planes;
        int capture_error = capture_next(capture, &planes);
        if (capture_error == -ENODATA)
            break;
        if (capture_error == 0) {
            number++;
            if (submitted - reported < WINDOW) /* otherwise the cluster is behind: skip a frame */
                error = submit(client, offload, capture, &planes, number, rate);
            capture_release(capture);
        }
        due += SECOND / rate;
        if (due + SECOND < now_ns()) /* the source has paused: do not catch up */
            due = now_ns();
        for (edge_ns now; (now = now_ns()) < due && !*offload->stopped; collect(client, offload))
            edge_client_wait(client, due - now);
        collect(client, offload);
    }
    for (; reported < submitted; collect(client, offload))
        edge_client_wait(client, UINT64_MAX);

    if (error < 0)
        fprintf(stderr, "camera: cannot submit a frame: %s; check the model's name and the size\n",
                edge_strerror(error));
    edge_client_uplink uplink;
    /* A brief stall leaves a frame unsent even on a fast uplink. */
    if (edge_client_get_uplink(client, &uplink) == 0 && uplink.unsent > 0 &&
        uplink.frames_per_second < (float)rate)
        fprintf(stderr, "camera: the uplink sustains %.1f frames per second: lower -r or -s\n",
                uplink.frames_per_second);
    printf("frames=%" PRIu64 " analysed=%" PRIu64 " skipped=%" PRIu64, number, analysed,
           number - submitted);
    if (offload->model)
        printf(" total=%" PRId64, tracker.last_id);
    printf("\n");
    edge_client_close(client);
    return error < 0 || analysed == 0;
}

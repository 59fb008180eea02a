#include "association.h"

#include "filter.h"
#include "place.h"

#include <string.h>

#define LOW_OVERLAP 0.2 /* the lowest IoU of a match with a low-score detection, or at a place */
#define MARGIN 0.5      /* of a box's width, on either side; half as much of its height */
#define SAME_PLACE 0.6  /* the lowest IoU of a match with a detection of another class */
#define RETURNED 0.5    /* the lowest IoU of a place with a detection that it does not contain */

enum pass {
    HIGH_SCORES, /* by IoU times score */
    LOW_SCORES,  /* by IoU */
    ENLARGED,    /* as HIGH_SCORES, with a margin around the boxes */
    ANY_CLASS,   /* by IoU */
    AT_PLACES,   /* stationary tracks, including dormant ones, by IoU with their places */
};

struct matcher {
    edge_tracker *tracker;
    const edge_tracker_frame *frame;
    int32_t *track_of;
    bool *taken; /* by track */
    /* Of the current pass. */
    enum pass pass;
    double least;        /* the similarity that a match must exceed */
    int32_t *detections; /* by row */
    int32_t *tracks;     /* by column */
    double *boxes;       /* by column */
};

static double extent(double from, double to)
{
    return to > from ? to - from : 0;
}

static double shared_extent(const double *a, const double *b)
{
    return extent(a[0] > b[0] ? a[0] : b[0], a[2] < b[2] ? a[2] : b[2]);
}

static double area(const double *box)
{
    return extent(box[0], box[2]) * extent(box[1], box[3]);
}

static double iou(const double *a, const double *b)
{
    double shared = shared_extent(a, b) * shared_extent(a + 1, b + 1);
    if (shared == 0) {
        return 0;
    }
    double joined = area(a) + area(b) - shared;
    return shared / (joined < 1e-9 ? 1e-9 : joined);
}

static void enlarge(double box[4])
{
    double x = MARGIN * (box[2] - box[0]), y = MARGIN / 2 * (box[3] - box[1]);
    box[0] -= x;
    box[1] -= y;
    box[2] += x;
    box[3] += y;
}

static double similarity(const struct matcher *m, int32_t row, int32_t column)
{
    int32_t detection = m->detections[row];
    const edge_track *track = &m->tracker->tracks[m->tracks[column]];
    if (m->pass != ANY_CLASS && track->label != m->frame->labels[detection]) {
        return 0;
    }
    double box[4];
    memcpy(box, m->frame->boxes + 4 * detection, sizeof box);
    if (m->pass == ENLARGED) {
        enlarge(box);
    }
    double overlap = iou(m->boxes + 4 * column, box);
    switch (m->pass) {
    case HIGH_SCORES:
    case ENLARGED:
        return overlap * m->frame->scores[detection];
    case AT_PLACES:
        /* An object that is uncovered gradually first shows a part of itself. */
        return overlap >= RETURNED || edge_place_contains(&track->place, box) ? overlap : 0;
    default:
        return overlap;
    }
}

static double cost(const void *context, int32_t row, int32_t column)
{
    const struct matcher *m = context;
    return m->least - similarity(m, row, column);
}

static int32_t list_detections(struct matcher *m)
{
    const edge_tracker *tracker = m->tracker;
    int32_t count = 0;
    for (uint32_t i = 0; i < m->frame->count; i++) {
        double score = m->frame->scores[i];
        bool wanted = m->pass == LOW_SCORES ? score < tracker->high && score >= tracker->low
                                            : score >= tracker->high;
        if (wanted && m->track_of[i] == UNMATCHED && frame_box(m->frame, i) != NULL) {
            m->detections[count++] = (int32_t)i;
        }
    }
    return count;
}

static int32_t list_tracks(struct matcher *m)
{
    int32_t count = 0;
    for (uint32_t i = 0; i < m->tracker->count; i++) {
        const edge_track *track = &m->tracker->tracks[i];
        bool awake = !track->lost ||
                     (double)time_minus(m->frame->now, track->matched) <= m->frame->retention;
        if (m->taken[i] ||
            !(m->pass == AT_PLACES ? edge_place_is_stationary(&track->place) : awake)) {
            continue;
        }
        double *box = m->boxes + 4 * count;
        m->tracks[count++] = (int32_t)i;
        if (m->pass == AT_PLACES) {
            memcpy(box, track->place.box, sizeof track->place.box);
        } else {
            edge_filter_box(&track->filter, box);
        }
        if (m->pass == ENLARGED) {
            enlarge(box);
        }
    }
    return count;
}

static void match(struct matcher *m, enum pass pass, double least, struct arena arena)
{
    m->pass = pass;
    m->least = least;
    struct assignment problem = {.rows = list_detections(m), .cost = cost, .context = m};
    if (problem.rows == 0) {
        return;
    }
    problem.columns = list_tracks(m);
    int32_t *column_of = arena_take(&arena, (size_t)problem.rows, sizeof(int32_t));
    edge_assign(&problem, column_of, arena);
    for (int32_t row = 0; row < problem.rows; row++) {
        if (column_of[row] == UNMATCHED) {
            continue;
        }
        int32_t detection = m->detections[row], track = m->tracks[column_of[row]];
        m->track_of[detection] = track;
        m->taken[track] = true;
        if (pass == AT_PLACES) { /* its prediction has drifted in the meantime */
            m->tracker->tracks[track].filter = edge_filter_start(m->frame->boxes + 4 * detection);
        }
    }
}

void edge_associate(edge_tracker *tracker, const edge_tracker_frame *frame, int32_t *track_of,
                    struct arena arena)
{
    struct matcher m = {.tracker = tracker, .frame = frame, .track_of = track_of};
    m.taken = arena_take(&arena, tracker->count, sizeof(bool));
    m.detections = arena_take(&arena, frame->count, sizeof(int32_t));
    m.tracks = arena_take(&arena, tracker->count, sizeof(int32_t));
    m.boxes = arena_take(&arena, tracker->count, 4 * sizeof(double));
    memset(m.taken, 0, tracker->count * sizeof(bool));
    for (uint32_t i = 0; i < frame->count; i++) {
        track_of[i] = UNMATCHED;
    }
    match(&m, HIGH_SCORES, tracker->overlap, arena);
    match(&m, LOW_SCORES, LOW_OVERLAP, arena);
    match(&m, ENLARGED, tracker->overlap, arena);
    match(&m, ANY_CLASS, SAME_PLACE, arena);
    match(&m, AT_PLACES, LOW_OVERLAP, arena);
}

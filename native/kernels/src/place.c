#include "place.h"

#include "extent.h"
#include "filter.h"

#include <math.h>
#include <string.h>

#define SETTLE (2 * SECOND)   /* an object is stationary after this long in one place */
#define REST (SECOND / 3)     /* and has stopped after this long, before a motion gate closes */
#define DRIFT 0.15            /* how far an edge may jitter, as a share of the box's side */
#define PATIENCE 3.0          /* an object may be hidden this many times as long as it has stood */
#define TIMES_LOST 15.0       /* and at most this many times the tracker's `lost` */
#define LONGEST (30 * SECOND) /* below the minute for which counting operators remember an id */
/* An imported track is stationary if it is slower than this, in box heights per second, after this
 * many matches. */
#define STILL 0.15
#define STILL_HITS 10

/* Returns how far edge `k` of `box` lies outside the place, as a share of the place's side. */
static double outwards(const edge_place *place, const double box[4], int k)
{
    double share = (box[k] - place->box[k]) / box_side(place->box, k % 2);
    return k < 2 ? -share : share;
}

edge_place edge_place_start(const double box[4], int64_t now)
{
    return (edge_place){{box[0], box[1], box[2], box[3]}, now, now};
}

bool edge_place_is_stationary(const edge_place *place)
{
    return time_minus(place->until, place->since) >= SETTLE;
}

bool edge_place_is_resting(const edge_place *place)
{
    return time_minus(place->until, place->since) >= REST;
}

void edge_place_skip(edge_place *place, int64_t gap, bool stayed)
{
    place->until = time_minus(place->until, -gap);
    if (!stayed) {
        place->since = time_minus(place->since, -gap);
    }
}

bool edge_place_contains(const edge_place *place, const double box[4])
{
    bool inside = true;
    for (int k = 0; k < 4 && inside; k++) {
        inside = outwards(place, box, k) <= DRIFT;
    }
    return inside;
}

bool edge_place_is_parked_around(const edge_place *place, const double box[4])
{
    return edge_place_is_stationary(place) && edge_place_contains(place, box);
}

void edge_place_see(edge_place *place, const double box[4], int64_t now)
{
    bool there = true;
    for (int k = 0; k < 4 && there; k++) {
        there = fabs(outwards(place, box, k)) <= DRIFT;
    }
    if (there) {
        place->until = now;
        return;
    }
    /* A box shrinks within its place while something passes in front: that is not motion. */
    bool covered =
        edge_place_is_parked_around(place, box) && time_minus(now, place->until) <= LONGEST;
    if (!covered) {
        *place = edge_place_start(box, now);
    }
}

double edge_place_patience(const edge_place *place, double lost)
{
    if (!edge_place_is_stationary(place)) {
        return 0;
    }
    double earned = PATIENCE * (double)time_minus(place->until, place->since);
    return fmin(earned, fmin(TIMES_LOST * lost, (double)LONGEST));
}

void edge_tracker_reconnect(edge_tracker *tracker, int64_t now)
{
    uint32_t kept = 0;
    for (uint32_t i = 0; i < tracker->count; i++) {
        edge_track track = tracker->tracks[i];
        /* Behind a motion gate, a parked car may have been in the first frame only. */
        bool is_still =
            edge_place_is_resting(&track.place) || edge_filter_speed(&track.filter) == 0;
        bool has_gone = track.misses > 0 && !edge_place_is_stationary(&track.place);
        if (track.id == 0 || !is_still || has_gone) {
            continue;
        }
        track.lost = true;
        track.matched = now;
        track.observed = now;
        track.extent.ground_velocity = 0;
        track.place.since = time_minus(now, LONGEST);
        track.place.until = now;
        track.filter = edge_filter_start(track.place.box);
        track.filter.velocity_variance[CENTRE_X] = 0;
        track.filter.velocity_variance[CENTRE_Y] = 0;
        tracker->tracks[kept++] = track;
    }
    tracker->count = kept;
}

void edge_tracker_export(const edge_tracker *tracker, edge_filter *filters)
{
    for (uint32_t i = 0; i < tracker->count; i++) {
        const edge_track *track = &tracker->tracks[i];
        bool hidden = track->lost && edge_place_is_stationary(&track->place);
        filters[i] = hidden ? edge_filter_start(track->place.box) : track->filter;
    }
}

static bool was_stationary(const edge_track *track)
{
    const edge_filter *f = &track->filter;
    bool predicted = false;
    for (int k = 0; k < 4; k++) {
        predicted |= f->covariance[k] != 0;
    }
    bool still = edge_filter_speed(f) < STILL && track->hits >= STILL_HITS;
    return still || (track->lost && !predicted);
}

void edge_tracker_import(edge_tracker *tracker)
{
    for (uint32_t i = 0; i < tracker->count; i++) {
        edge_track *track = &tracker->tracks[i];
        double box[4];
        edge_filter_box(&track->filter, box);
        track->place = edge_place_start(box, track->matched);
        track->misses = track->lost != 0;
        track->evidence = 1;
        track->candidate = false;
        track->weak_hits = 0;
        track->needed_rank = 0;
        track->unobserved = 0;
        track->first_seen = track->matched;
        track->clear_since = track->matched;
        memcpy(track->first_box, box, sizeof box);
        memcpy(track->strong_box, box, sizeof box);
        edge_extent_start(track, box);
        if (was_stationary(track)) {
            track->place.since = time_minus(track->matched, LONGEST);
        }
    }
}

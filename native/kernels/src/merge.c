/* Merges the detections of overlapping regions; edgesdk/graph/regions/merging.py says why. */
#include "arena.h"
#include "corners.h"

#include <edgesdk/boxes.h>
#include <edgesdk/regions.h>

#include <errno.h>
#include <string.h>

#define NONE (-1)

/* A box of one region. Candidates are sorted, best first, and refer to each other by index. */
struct candidate {
    float box[4];
    float score;
    int32_t label;
    int32_t row; /* in the job */
    uint32_t region;
    /* Those of one object form a cluster, which is a list in ascending order. */
    int32_t first, next;
    bool is_cut;    /* by an edge of its region */
    bool is_coarse; /* its region's resolution is too low for its size */
    /* It is cut, or coarse and not clear, although another region shows all of it well. It is then
     * either found there too, or a misleading fragment. */
    bool is_superseded;
    bool is_source; /* of its object's box */
};

struct object {
    float box[4];
    const struct candidate *best;
    bool is_partial; /* assembled from boxes that were all cut */
    bool is_redundant;
};

_Static_assert(sizeof(struct candidate) + sizeof(struct object) + 2 * sizeof(uint64_t) <=
                   EDGE_MERGE_SCRATCH,
               "a box needs room for these, a sort key and alignment");

static bool is_clear_of_edges(const edge_merge_rules *rules, const float region[4],
                              const float box[4])
{
    float margin = rules->edge_margin * larger(region[2] - region[0], region[3] - region[1]);
    for (int start = 0; start < 2; start++) {
        int end = start + 2;
        if ((region[start] > rules->area[start] && box[start] < region[start] + margin) ||
            (region[end] < rules->area[end] && box[end] > region[end] - margin)) {
            return false;
        }
    }
    return true;
}

/* Returns the largest scale that suits a box, like Layout.suits(). */
static float max_scale(const edge_merge_rules *rules, const float box[4])
{
    float scale = larger(rules->tile_scale, object_size(box) / rules->min_object_size);
    return rules->scale_tolerance * scale;
}

static bool is_shown_by(const edge_merge_rules *rules, const edge_region *regions, uint32_t count,
                        const float box[4], float margin)
{
    float shrunk[4] = {box[0] / margin, box[1] / margin, box[2] / margin, box[3] / margin};
    double limit = max_scale(rules, shrunk);
    for (uint32_t i = 0; i < count; i++) {
        if (regions[i].scale <= limit && is_clear_of_edges(rules, regions[i].box, box)) {
            return true;
        }
    }
    return false;
}

void edge_regions_show(const edge_merge_rules *rules, const edge_region *regions,
                       uint32_t region_count, const float *boxes, uint32_t count, float margin,
                       uint8_t *is_shown)
{
    for (size_t row = 0; row < count; row++) {
        is_shown[row] = is_shown_by(rules, regions, region_count, boxes + 4 * row, margin);
    }
}

/* Returns a key that sorts by descending `value`, and then by `index`, which is its lower half. */
static uint64_t sort_key(float value, uint32_t index)
{
    uint32_t bits;
    value += 0.0f; /* turns -0 into 0 */
    memcpy(&bits, &value, sizeof bits);
    uint32_t rank = signbit(value) ? bits : INT32_MAX - bits;
    return (uint64_t)rank << 32 | index;
}

static void sift_down(uint64_t *keys, size_t count, size_t parent)
{
    uint64_t key = keys[parent];
    for (size_t child = 2 * parent + 1; child < count; child = 2 * parent + 1) {
        child += child + 1 < count && keys[child + 1] > keys[child];
        if (keys[child] <= key) {
            break;
        }
        keys[parent] = keys[child];
        parent = child;
    }
    keys[parent] = key;
}

/* A heapsort, because qsort() may allocate. */
static void sort_keys(uint64_t *keys, size_t count)
{
    for (size_t parent = count / 2; parent-- > 0;) {
        sift_down(keys, count, parent);
    }
    while (count-- > 1) {
        uint64_t largest = keys[0];
        keys[0] = keys[count];
        keys[count] = largest;
        sift_down(keys, count, 0);
    }
}

/* Returns the box in `row` as a candidate that is alone in its cluster. */
static struct candidate candidate_of(const edge_merge_rules *rules, const edge_merge_job *job,
                                     uint32_t row, int32_t index)
{
    struct candidate c = {.row = (int32_t)row, .first = index, .next = NONE};
    memcpy(c.box, job->boxes + 4 * row, sizeof c.box);
    c.score = job->scores[row];
    c.label = job->classes[row];
    for (; row >= job->regions[c.region].count; c.region++) {
        row -= job->regions[c.region].count;
    }

    const edge_region *region = &job->regions[c.region];
    c.is_cut = !is_clear_of_edges(rules, region->box, c.box);
    c.is_coarse = region->scale > max_scale(rules, c.box);
    bool is_clear = object_size(c.box) >= rules->medium_size && c.score >= rules->clear_score;
    c.is_superseded = (c.is_cut || (c.is_coarse && !is_clear)) &&
                      is_shown_by(rules, job->regions, job->examined_count, c.box, 1);
    return c;
}

/* Only a box that was cut justifies ignoring the part of the other one beyond its region. */
static float comparable_iou(const edge_region *regions, struct candidate a, struct candidate b)
{
    if (b.is_cut) {
        clip_box(a.box, regions[b.region].box);
    }
    if (a.is_cut) {
        clip_box(b.box, regions[a.region].box);
    }
    return iou_of(a.box, b.box);
}

/* Joins two clusters, unless both have a box of one region: the detector told those apart. */
static void join(struct candidate *all, int32_t a, int32_t b)
{
    for (int32_t i = a; i != NONE; i = all[i].next) {
        for (int32_t k = b; k != NONE; k = all[k].next) {
            if (all[i].region == all[k].region) {
                return;
            }
        }
    }

    int32_t first = NONE;
    int32_t *link = &first;
    while (a != NONE || b != NONE) {
        int32_t *lower = b == NONE || (a != NONE && a < b) ? &a : &b;
        struct candidate *member = &all[*lower];
        *link = *lower;
        *lower = member->next;
        member->first = first;
        link = &member->next;
    }
}

/* Joins the pairs that show one object in two regions, the most certain first. */
static void cluster(const edge_merge_rules *rules, const edge_region *regions,
                    struct candidate *all, uint32_t count, uint64_t *pairs)
{
    size_t pair_count = 0;
    for (uint32_t better = 0; better < count; better++) {
        for (uint32_t worse = better + 1; worse < count; worse++) {
            const struct candidate *a = &all[better], *b = &all[worse];
            if (a->label != b->label || a->region == b->region || !intersect(a->box, b->box)) {
                continue;
            }
            float overlap = comparable_iou(regions, *a, *b);
            if (overlap > rules->same_object_iou) {
                pairs[pair_count++] = sort_key(overlap * b->score, better * count + worse);
            }
        }
    }

    sort_keys(pairs, pair_count);
    for (size_t i = 0; i < pair_count; i++) {
        uint32_t pair = (uint32_t)pairs[i];
        join(all, all[pair / count].first, all[pair % count].first);
    }
}

static bool is_all_superseded(const struct candidate *all, int32_t first)
{
    for (int32_t i = first; i != NONE; i = all[i].next) {
        if (!all[i].is_superseded) {
            return false;
        }
    }
    return true;
}

/* Returns the object of a cluster. Its box is the best uncut one at a sufficient resolution, or the
 * best uncut one, or else the union of all credible fragments. */
static struct object fuse(const edge_merge_rules *rules, struct candidate *all, int32_t first)
{
    float credible_score = smaller(rules->credible_share * all[first].score, all[first].score);
    struct candidate *uncut = NULL;
    for (int32_t i = first; i != NONE && all[i].score >= credible_score; i = all[i].next) {
        if (!all[i].is_cut && (uncut == NULL || (uncut->is_coarse && !all[i].is_coarse))) {
            uncut = &all[i];
        }
    }

    struct object object = {.best = &all[first], .is_partial = uncut == NULL};
    struct candidate *source = object.is_partial ? &all[first] : uncut;
    memcpy(object.box, source->box, sizeof object.box);
    source->is_source = true;
    if (object.is_partial) {
        for (int32_t i = first; i != NONE && all[i].score >= credible_score; i = all[i].next) {
            extend_box(object.box, all[i].box);
            all[i].is_source = true;
        }
    }
    return object;
}

static bool is_fragment_of(const edge_merge_rules *rules, const struct object *part,
                           const struct object *whole)
{
    return part->is_partial &&
           shared_area(part->box, whole->box) > rules->contained_share * area_of(part->box);
}

/* Marks the object `index` if it duplicates a better one or is a fragment of it. Otherwise it
 * replaces its own fragments, which may have higher scores. */
static void compare_with_better(const edge_merge_rules *rules, struct object *objects, size_t index)
{
    struct object *worse = &objects[index];
    for (const struct object *better = objects; better < worse; better++) {
        if (!intersect(better->box, worse->box)) {
            continue;
        }
        bool is_duplicate = better->best->label == worse->best->label &&
                            iou_of(better->box, worse->box) > rules->duplicate_iou;
        /* Of any class: a fragment of a bus is often taken for a train or a truck. */
        if (is_duplicate || is_fragment_of(rules, worse, better)) {
            worse->is_redundant = true;
            return;
        }
    }

    for (struct object *better = objects; better < worse; better++) {
        if (is_fragment_of(rules, better, worse) && better->best->label == worse->best->label &&
            worse->best->score >= rules->credible_share * better->best->score) {
            better->is_redundant = true;
        }
    }
}

/* Writes the objects that remain, and returns their number. */
static int report(const edge_merge_job *job, const struct candidate *all,
                  const struct object *objects, size_t count)
{
    for (uint32_t row = 0; row < job->count; row++) {
        job->owners[row] = NONE;
    }

    int32_t reported = 0;
    for (const struct object *object = objects; object < objects + count; object++) {
        if (object->is_redundant) {
            continue;
        }
        memcpy(job->merged_boxes + 4 * reported, object->box, sizeof object->box);
        job->best_rows[reported] = object->best->row;
        for (int32_t i = object->best->first; i != NONE; i = all[i].next) {
            job->owners[all[i].row] = all[i].is_source ? reported : NONE;
        }
        reported++;
    }
    return reported;
}

static bool job_is_valid(const edge_merge_job *job)
{
    uint64_t total = 0;
    for (uint32_t i = 0; i < job->region_count; i++) {
        total += job->regions[i].count;
    }
    return total == job->count && total <= EDGE_BOXES_MAX &&
           job->examined_count <= job->region_count;
}

int edge_regions_merge(const edge_merge_rules *rules, const edge_merge_job *job, void *scratch,
                       size_t scratch_bytes)
{
    uint32_t count = job->count < EDGE_MERGE_CANDIDATES ? job->count : EDGE_MERGE_CANDIDATES;
    size_t pair_bytes = (size_t)count * count * EDGE_MERGE_PAIR_SCRATCH;
    if (!job_is_valid(job) ||
        scratch_bytes < (size_t)job->count * EDGE_MERGE_SCRATCH + pair_bytes) {
        return -EINVAL;
    }
    struct arena arena = {scratch};
    uint64_t *order = arena_take(&arena, job->count, sizeof *order);
    struct candidate *all = arena_take(&arena, count, sizeof *all);
    struct object *objects = arena_take(&arena, count, sizeof *objects);
    uint64_t *pairs = arena_take(&arena, count * count / 2, sizeof *pairs);

    for (uint32_t row = 0; row < job->count; row++) {
        order[row] = sort_key(job->scores[row], row);
    }
    sort_keys(order, job->count);
    for (uint32_t i = 0; i < count; i++) {
        all[i] = candidate_of(rules, job, (uint32_t)order[i], (int32_t)i);
    }
    cluster(rules, job->regions, all, count, pairs);

    size_t object_count = 0;
    for (int32_t i = 0; i < (int32_t)count; i++) {
        if (all[i].first == i && !is_all_superseded(all, i)) {
            objects[object_count] = fuse(rules, all, i);
            compare_with_better(rules, objects, object_count);
            object_count++;
        }
    }
    return report(job, all, objects, object_count);
}

/* Greedy NMS. Candidates come from a heap, so those after the last kept box are never sorted. */
#include "select.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

static bool precedes(const float *scores, uint32_t a, uint32_t b)
{
    return scores[a] > scores[b] || (scores[a] == scores[b] && a < b);
}

static void sift_down(uint32_t *heap, uint32_t count, uint32_t at, const float *scores)
{
    uint32_t moving = heap[at];
    for (uint32_t child; (child = 2 * at + 1) < count; at = child) {
        child += child + 1 < count && precedes(scores, heap[child + 1], heap[child]);
        if (!precedes(scores, heap[child], moving)) {
            break;
        }
        heap[at] = heap[child];
    }
    heap[at] = moving;
}

/* NaN stays NaN, so that it fails the comparison of overlaps. */
static float extent(float from, float to)
{
    float length = to - from;
    return length < 0 ? 0 : length;
}

static float shared_extent(const float *a, const float *b)
{
    return extent(a[0] > b[0] ? a[0] : b[0], a[2] < b[2] ? a[2] : b[2]);
}

static float area(const float *box)
{
    return extent(box[0], box[2]) * extent(box[1], box[3]);
}

static bool is_suppressed(const float *box, int32_t label, const edge_boxes *kept,
                          const edge_selection *selection)
{
    float own_area = area(box);
    for (uint32_t i = 0; i < kept->count; i++) {
        if (selection->agnostic || kept->classes[i] == label) {
            const float *other = kept->corners + 4 * i;
            float shared = shared_extent(box, other) * shared_extent(box + 1, other + 1);
            if (shared > selection->iou * (area(other) + own_area - shared)) {
                return true;
            }
        }
    }
    return false;
}

static int compare_classes(const void *a, const void *b)
{
    int32_t first = *(const int32_t *)a, second = *(const int32_t *)b;
    return (first > second) - (first < second);
}

static bool is_ignored(int32_t label, const edge_selection *selection)
{
    return selection->ignored_count > 0 &&
           bsearch(&label, selection->ignored, selection->ignored_count, sizeof label,
                   compare_classes) != NULL;
}

static uint32_t row_of(const edge_boxes *boxes, uint32_t i)
{
    return boxes->rows != NULL ? boxes->rows[i] : i;
}

static void append(edge_boxes *boxes, const float *box, float score, int32_t label, uint32_t row)
{
    if (boxes->rows != NULL) {
        boxes->rows[boxes->count] = row;
    }
    memcpy(boxes->corners + 4 * boxes->count, box, 4 * sizeof *box);
    boxes->scores[boxes->count] = score;
    boxes->classes[boxes->count++] = label;
}

static void map_to_frame(edge_boxes *boxes, const edge_mapping *mapping)
{
    uint32_t count = boxes->count;
    boxes->count = 0;
    for (uint32_t i = 0; i < count; i++) {
        float box[4];
        for (uint32_t k = 0; k < 4; k++) {
            double at = boxes->corners[4 * i + k] * mapping->step[k % 2] + mapping->origin[k % 2];
            box[k] = (float)(at < 0 ? 0 : at > mapping->size[k % 2] ? mapping->size[k % 2] : at);
        }
        if (box[2] > box[0] && box[3] > box[1]) {
            append(boxes, box, boxes->scores[i], boxes->classes[i], row_of(boxes, i));
        }
    }
}

void edge_select(const edge_boxes *candidates, const edge_selection *selection,
                 const edge_mapping *mapping, edge_boxes *out, uint32_t *heap)
{
    uint32_t left = candidates->count;
    for (uint32_t i = 0; i < left; i++) {
        heap[i] = i;
    }
    for (uint32_t i = left / 2; i-- > 0;) {
        sift_down(heap, left, i, candidates->scores);
    }
    uint32_t allowed = selection->suppress ? EDGE_NMS_CANDIDATES : left;
    out->count = 0;
    while (left > 0 && allowed > 0 && out->count < selection->keep) {
        uint32_t best = heap[0];
        heap[0] = heap[--left];
        sift_down(heap, left, 0, candidates->scores);
        const float *box = candidates->corners + 4 * best;
        /* Unsigned, because a model may report any class. */
        int32_t label =
            (int32_t)((uint32_t)candidates->classes[best] + (uint32_t)selection->class_offset);
        if (is_ignored(label, selection)) {
            continue;
        }
        allowed--;
        if (!selection->suppress || !is_suppressed(box, label, out, selection)) {
            append(out, box, candidates->scores[best], label, row_of(candidates, best));
        }
    }
    map_to_frame(out, mapping);
}

int edge_boxes_select(const edge_boxes *candidates, const edge_selection *selection,
                      const edge_mapping *mapping, edge_boxes *out, void *scratch,
                      size_t scratch_bytes)
{
    if (!scratch_holds_boxes(scratch_bytes, candidates->count)) {
        return -EINVAL;
    }
    edge_select(candidates, selection, mapping, out, scratch);
    return 0;
}

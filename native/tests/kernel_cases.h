/* kernel_cases.h - arbitrary calls of each kernel, with what must hold afterwards.
 *
 * The tests draw the cases from seeds, and the fuzzer from its input. Every buffer has exactly the
 * documented size, so that the sanitizers see any access beyond it.
 */
#ifndef EDGE_KERNEL_CASES_H
#define EDGE_KERNEL_CASES_H

#include "check.h"

#include <edgesdk/boxes.h>
#include <edgesdk/image.h>
#include <edgesdk/motion.h>
#include <edgesdk/regions.h>
#include <edgesdk/tracker.h>

#include <errno.h>
#include <math.h>
#include <stdbool.h>

/* Choices come from `bytes` while they last, and then from `seed`. */
struct draw {
    const uint8_t *bytes;
    size_t size;
    uint64_t seed;
    void *owned[16];
    size_t owned_count;
};

/* Returns a number from 0 to `limit` - 1, which is at most 255. */
static inline int32_t below(struct draw *d, int32_t limit)
{
    if (d->size == 0) {
        return (int32_t)(next_random(&d->seed) >> 40) % limit;
    }
    d->size--;
    return *d->bytes++ % limit;
}

/* Returns a multiple of `unit` from 0 to 16 times it, or rarely an extreme value. */
static inline float hostile_number(struct draw *d, float unit)
{
    static const float extremes[] = {NAN, INFINITY, -INFINITY, 3e38f, -3e38f, 1e-38f, -1};
    return below(d, 64) == 63 ? extremes[below(d, 7)] : (float)below(d, 17) * unit;
}

/* Returns uninitialised memory that lives until release_all(). */
static inline void *owned(struct draw *d, size_t bytes)
{
    void *memory = malloc(bytes > 0 ? bytes : 1);
    CHECK(memory != NULL && d->owned_count < sizeof d->owned / sizeof *d->owned);
    return d->owned[d->owned_count++] = memory;
}

static inline void release_all(struct draw *d)
{
    while (d->owned_count > 0) {
        free(d->owned[--d->owned_count]);
    }
}

static inline uint8_t *noise(struct draw *d, size_t bytes)
{
    uint8_t *memory = owned(d, bytes);
    for (size_t i = 0; i < bytes; i++) {
        memory[i] = (uint8_t)(next_random(&d->seed) >> 56);
    }
    return memory;
}

static inline const uint8_t *noisy_plane(struct draw *d, int32_t width, int32_t height,
                                         ptrdiff_t stride, int32_t step)
{
    ptrdiff_t above = (height - 1) * (stride < 0 ? -stride : stride);
    return noise(d, (size_t)(above + (width - 1) * step + 1)) + (stride < 0 ? above : 0);
}

static inline edge_rectangle rectangle_within(struct draw *d, int32_t width, int32_t height)
{
    edge_rectangle r = {0, 0, width, height};
    if (below(d, 2)) {
        r.x = below(d, width);
        r.y = below(d, height);
        r.width = 1 + below(d, width - r.x);
        r.height = 1 + below(d, height - r.y);
    }
    return r;
}

static inline edge_image noisy_image(struct draw *d)
{
    edge_image image = {.kind = below(d, 4)};
    image.width = 1 + below(d, 255);
    image.height = 1 + below(d, 9);
    image.step = 1 + below(d, 4);
    image.stride = (image.width * image.step + 3) * (below(d, 3) - 1);
    image.chroma_step = 1 + below(d, 2);
    image.chroma_stride = (image.width + 1) / 2 * image.chroma_step;
    image.colour_space = below(d, 6);
    image.colour_range = below(d, 4);
    for (int p = 0; p < 3; p++) {
        image.planes[p] = p > 0 && image.kind == EDGE_PLANES_YUV
                              ? noisy_plane(d, (image.width + 1) / 2, (image.height + 1) / 2,
                                            image.chroma_stride, image.chroma_step)
                              : noisy_plane(d, image.width, image.height, image.stride, image.step);
    }
    return image;
}

/* Every byte is written, and the vector code writes the same as the portable code. */
static inline void image_case(struct draw *d)
{
    edge_image_job job = {.image = noisy_image(d)};
    job.from = rectangle_within(d, job.image.width, job.image.height);
    edge_tensor_format format = {.factor = {0.5f, 0.5f, 0.5f, 1}, .shift = {-1, -1, -1, 0}};
    format.width = below(d, 3) ? 1 + below(d, 100) : job.from.width;
    format.height = below(d, 2) ? 1 + below(d, 12) : job.from.height;
    format.kind = below(d, 3);
    format.alpha = below(d, 4) == 0;
    format.planar = below(d, 2);
    format.item_bytes = 1 << below(d, 4);
    format.affine = format.item_bytes == 4 && below(d, 2);
    format.shift[1] += (float)below(d, 2);
    size_t channels = format.kind == EDGE_PLANES_GRAY ? 1 : 3 + (size_t)format.alpha;
    size_t pixel_bytes = channels * (size_t)format.item_bytes;
    format.table = format.item_bytes > 1 || below(d, 2) ? noise(d, 256 * pixel_bytes) : NULL;
    job.to = rectangle_within(d, format.width, format.height);

    size_t bytes = (size_t)(format.width * format.height) * pixel_bytes;
    size_t room = (size_t)(format.width + EDGE_IMAGE_SPARE_COLUMNS) * EDGE_IMAGE_SCRATCH;
    void *scratch = owned(d, room), *out[2];
    for (int vectors = 0; vectors < 2; vectors++) {
        out[vectors] = memset(owned(d, bytes), vectors, bytes);
        edge_image_use_vectors(vectors);
        CHECK_EQ(edge_image_convert(&job, 1, &format, out[vectors], scratch, room), 0);
    }
    CHECK_EQ(edge_image_convert(&job, 1, &format, out[0], scratch, room - 1), -EINVAL);
    edge_rectangle *spoiled = below(d, 2) ? &job.from : &job.to;
    spoiled->x = below(d, 2) ? INT32_MAX : -1;
    CHECK_EQ(edge_image_convert(&job, 1, &format, out[0], scratch, room), -EINVAL);
    CHECK(memcmp(out[0], out[1], bytes) == 0);
    release_all(d);
}

/* The same for the planes of JPEG. */
static inline void jfif_case(struct draw *d)
{
    edge_image_job job = {.image = noisy_image(d)};
    job.from = rectangle_within(d, job.image.width, job.image.height);
    int32_t width = 2 + 2 * below(d, 50), height = 2 + 2 * below(d, 6);
    job.to = rectangle_within(d, width, height);
    size_t bytes = (size_t)(width * height) * 3 / 2;
    size_t room = (size_t)(width + EDGE_IMAGE_SPARE_COLUMNS) * EDGE_IMAGE_SCRATCH;
    int expected = job.image.kind == EDGE_PLANES_YUV ? 0 : -EINVAL;
    void *scratch = owned(d, room), *out[2];
    for (int vectors = 0; vectors < 2; vectors++) {
        out[vectors] = memset(owned(d, bytes), vectors, bytes);
        edge_image_use_vectors(vectors);
        CHECK_EQ(edge_image_to_jfif(&job, width, height, 7, out[vectors], scratch, room), expected);
    }
    CHECK_EQ(edge_image_to_jfif(&job, width, height, 7, out[0], scratch, room - 1), -EINVAL);
    CHECK_EQ(edge_image_to_jfif(&job, width, height + 1, 7, out[0], scratch, room), -EINVAL);
    CHECK(expected != 0 || memcmp(out[0], out[1], bytes) == 0);
    release_all(d);
}

/* A patch has the pixels that edge_image_convert() gives it, with and without vector code. */
static inline void patch_case(struct draw *d)
{
    edge_image image = noisy_image(d);
    edge_image_patch patch = {.from = rectangle_within(d, image.width, image.height)};
    edge_tensor_format format = {.kind = EDGE_PLANES_BGR, .pad = 7, .item_bytes = 1};
    int32_t width = format.width = below(d, 3) ? 1 + below(d, 100) : patch.from.width;
    int32_t height = format.height = below(d, 2) ? 1 + below(d, 12) : patch.from.height;
    patch.to = rectangle_within(d, width, height);
    size_t bytes = (size_t)(width * height) * 3;
    size_t room = (size_t)(width + EDGE_IMAGE_SPARE_COLUMNS) * EDGE_IMAGE_SCRATCH;
    void *scratch = owned(d, room), *expected = owned(d, bytes), *out = owned(d, bytes);

    edge_image_job job = {image, patch.from, patch.to};
    edge_image_use_vectors(0);
    CHECK_EQ(edge_image_convert(&job, 1, &format, expected, scratch, room), 0);
    edge_image_use_vectors(below(d, 2));
    CHECK_EQ(edge_image_draw(&image, &patch, 1, width, height, 7, out, scratch, room), 0);
    CHECK_EQ(edge_image_draw(&image, &patch, 1, width, height, 8, out, scratch, room - 1), -EINVAL);
    patch.to.x = below(d, 2) ? width : -1;
    CHECK_EQ(edge_image_draw(&image, &patch, 1, width, height, 8, out, scratch, room), -EINVAL);
    CHECK(memcmp(out, expected, bytes) == 0);
    release_all(d);
}

/* Each float becomes the nearest byte, in its pixel. */
static inline void floats_case(struct draw *d)
{
    size_t pixels = (size_t)below(d, 200) * 7;
    int planar = below(d, 2);
    edge_image_use_vectors(below(d, 2));
    float *values = owned(d, 3 * pixels * sizeof *values);
    uint8_t *out = owned(d, 3 * pixels);
    for (size_t i = 0; i < 3 * pixels; i++) {
        values[i] = hostile_number(d, 8.1f);
    }
    edge_image_from_floats(values, pixels, planar, 2, out);
    for (size_t i = 0; i < 3 * pixels; i++) {
        float value = 2 * values[planar ? i % 3 * pixels + i / 3 : i];
        CHECK_EQ(out[i], value >= 255 ? 255 : value > 0 ? lrintf(value) : 0);
    }
    release_all(d);
}

/* Detections are sorted, reach the threshold, have a class of the model and lie in the frame. */
static inline void yolo_case(struct draw *d)
{
    edge_yolo yolo = {.width = 64, .height = 48, .threshold = 0.25f};
    yolo.rows = (uint32_t)below(d, 60);
    yolo.objectness = below(d, 2);
    yolo.classes = (uint32_t)(below(d, 10) + !yolo.objectness);
    yolo.oriented = below(d, 4) == 0;
    yolo.columns = 4 + yolo.classes + (uint32_t)(yolo.objectness + yolo.oriented + below(d, 2));
    yolo.transposed = below(d, 2);
    yolo.units = below(d, 3);
    float *cells = owned(d, 3 * yolo.rows * sizeof *cells);
    for (uint32_t i = 0; i < 3 * yolo.rows; i++) {
        cells[i] = (float)(i % 8);
    }
    yolo.cells = below(d, 3) ? NULL : cells;
    float *output = owned(d, yolo.rows * yolo.columns * sizeof *output);
    for (uint32_t i = 0; i < yolo.rows * yolo.columns; i++) {
        output[i] = hostile_number(d, 1.0f / 16);
    }
    const int32_t ignored[] = {2, 5};
    edge_selection selection = {
        .iou = 0.5f, .class_offset = 1, .ignored = ignored, .ignored_count = 2};
    selection.keep = (uint32_t)below(d, 40);
    selection.suppress = below(d, 2);
    selection.agnostic = below(d, 2);
    size_t most = selection.keep < yolo.rows ? selection.keep : yolo.rows;
    edge_yolo_job job = {output, {{100, 80}, {-3, 2}, {2, 1.5}}, {0}};
    job.found.corners = owned(d, 4 * most * sizeof(float));
    job.found.scores = owned(d, most * sizeof(float));
    job.found.classes = owned(d, most * sizeof(int32_t));
    job.found.rows = below(d, 2) ? owned(d, most * sizeof(uint32_t)) : NULL;
    size_t room = (yolo.rows + EDGE_BOXES_SPARE) * EDGE_BOXES_SCRATCH;
    void *scratch = owned(d, room);

    CHECK_EQ(edge_yolo_detect(&yolo, &selection, &job, 1, scratch, room - 1), -EINVAL);
    CHECK_EQ(edge_yolo_detect(&yolo, &selection, &job, 1, scratch, room), 0);
    CHECK(job.found.count <= most);
    for (uint32_t i = 0; i < job.found.count; i++) {
        const float *box = job.found.corners + 4 * i, *score = job.found.scores + i;
        int32_t label = job.found.classes[i];
        CHECK(job.found.rows == NULL || job.found.rows[i] < yolo.rows);
        CHECK(0 <= box[0] && box[0] < box[2] && box[2] <= 100);
        CHECK(0 <= box[1] && box[1] < box[3] && box[3] <= 80);
        CHECK(*score >= yolo.threshold && *score <= (i > 0 ? score[-1] : 1));
        CHECK((label == 1 || (label > 1 && label <= (int32_t)yolo.classes)) && label != 2 &&
              label != 5);
    }
    release_all(d);
}

static inline float *hostile_numbers(struct draw *d, size_t count, float unit)
{
    float *numbers = owned(d, count * sizeof *numbers);
    for (size_t i = 0; i < count; i++) {
        numbers[i] = hostile_number(d, unit);
    }
    return numbers;
}

/* Most of them overlap, and lie within 0 to 40. */
static inline float *hostile_boxes(struct draw *d, size_t count)
{
    float *boxes = hostile_numbers(d, 4 * count, 1);
    for (size_t i = 0; i < 4 * count; i++) {
        boxes[i] += i % 4 < 2 ? 0.0f : 24.0f;
    }
    return boxes;
}

/* A box that belongs to a patch ends in its region. No box is larger than those around it. */
static inline void unpack_case(struct draw *d)
{
    const edge_patch patches[] = {{{100, 200, 172, 280}, {0, 0, 36, 40}},
                                  {{0, 0, 50, 50}, {38, 0, 60, 22}}};
    uint32_t count = (uint32_t)below(d, 12), point_count = (uint32_t)below(d, 3);
    float *boxes = hostile_boxes(d, count),
          *points = hostile_numbers(d, 3 * count * point_count, 3);
    int32_t *owners = owned(d, count * sizeof *owners);
    edge_mosaic_unpack(patches, 2, 0.75f, boxes, count, points, point_count, owners);
    for (uint32_t i = 0; i < count; i++) {
        CHECK(owners[i] >= -1 && owners[i] < 2);
        for (uint32_t k = 0; k < 4 && owners[i] >= 0; k++) {
            const float *limits = patches[owners[i]].region + k % 2;
            CHECK(!(boxes[4 * i + k] < limits[0] || boxes[4 * i + k] > limits[2]));
        }
    }

    float *scores = hostile_numbers(d, count, 1.0f / 16);
    float *sizes = owned(d, count * sizeof *sizes),
          *enclosing = owned(d, count * sizeof *enclosing);
    edge_boxes_measure(boxes, count, scores, 0.5f, sizes, enclosing);
    edge_corners *corners = owned(d, count * sizeof *corners);
    for (uint32_t i = 0; i < count; i++) {
        const float *box = boxes + 4 * i;
        corners[i] = (edge_corners){box[0], box[1], box[2], box[3]};
        CHECK(!(scores[i] >= 0.5f && sizes[i] > 0 && sizes[i] < 100) || enclosing[i] >= sizes[i]);
    }
    uint8_t *overlaps = owned(d, count);
    edge_boxes_overlap(corners, count, corners, count, overlaps);
    for (uint32_t i = 0; i < count; i++) {
        CHECK_EQ(overlaps[i], corners[i].x1 < corners[i].x2 && corners[i].y1 < corners[i].y2);
    }
    release_all(d);
}

/* Objects are sorted, and at least one box defines the extent of each. */
static inline void merge_case(struct draw *d)
{
    const edge_merge_rules rules = {{0, 0, 40, 40}, 1.5f, 25,    28,   1.05f, 0.012f,
                                    0.5f,           0.5f, 0.75f, 0.5f, 0.65f};
    edge_merge_job job = {.region_count = (uint32_t)below(d, 7)};
    job.examined_count = (uint32_t)below(d, (int32_t)job.region_count + 1);
    edge_region *regions = owned(d, job.region_count * sizeof *regions);
    const float *region_boxes = hostile_boxes(d, job.region_count);
    uint32_t crowding = below(d, 255) == 254 ? 80 : 1; /* to exceed EDGE_MERGE_CANDIDATES */
    for (uint32_t i = 0; i < job.region_count; i++) {
        memcpy(regions[i].box, region_boxes + 4 * i, sizeof regions[i].box);
        regions[i].scale = hostile_number(d, 0.2f);
        regions[i].count = crowding * (uint32_t)below(d, 6);
        job.count += regions[i].count;
    }
    int32_t *classes = owned(d, job.count * sizeof *classes);
    for (uint32_t i = 0; i < job.count; i++) {
        classes[i] = below(d, 4) == 0;
    }
    job.regions = regions;
    job.boxes = hostile_boxes(d, job.count);
    job.scores = hostile_numbers(d, job.count, 1.0f / 16);
    job.classes = classes;
    job.merged_boxes = owned(d, 4 * job.count * sizeof(float));
    job.best_rows = owned(d, job.count * sizeof(int32_t));
    job.owners = owned(d, job.count * sizeof(int32_t));
    size_t most = job.count < EDGE_MERGE_CANDIDATES ? job.count : EDGE_MERGE_CANDIDATES;
    size_t room = job.count * EDGE_MERGE_SCRATCH + most * most * EDGE_MERGE_PAIR_SCRATCH;
    void *scratch = owned(d, room);

    int count = edge_regions_merge(&rules, &job, scratch, room);
    CHECK(count >= 0 && (size_t)count <= most);
    for (int i = 0; i < count; i++) {
        CHECK(job.best_rows[i] >= 0 && (uint32_t)job.best_rows[i] < job.count);
        CHECK(i == 0 || !(job.scores[job.best_rows[i]] > job.scores[job.best_rows[i - 1]]));
        bool has_source = false;
        for (uint32_t row = 0; row < job.count; row++) {
            has_source |= job.owners[row] == i;
        }
        CHECK(has_source);
    }
    edge_regions_show(&rules, regions, job.region_count, job.boxes, job.count, 1.5f,
                      owned(d, job.count));
    CHECK(room == 0 || edge_regions_merge(&rules, &job, scratch, room - 1) == -EINVAL);
    job.count++;
    CHECK_EQ(edge_regions_merge(&rules, &job, scratch, SIZE_MAX), -EINVAL);
    release_all(d);
}

static inline void step_case(struct draw *d, edge_tracker *tracker, edge_tracker_frame *frame)
{
    uint32_t count = frame->count = (uint32_t)below(d, 12);
    double *boxes = owned(d, 4 * count * sizeof *boxes), *scores = owned(d, count * sizeof *scores);
    int32_t *labels = owned(d, count * sizeof *labels);
    int64_t *ids = owned(d, count * sizeof *ids);
    for (uint32_t i = 0; i < count; i++) {
        for (uint32_t k = 0; k < 4; k++) {
            boxes[4 * i + k] = hostile_number(d, 1) + (k < 2 ? 0.0 : 30.0);
        }
        scores[i] = hostile_number(d, 1.0f / 16);
        labels[i] = below(d, 2);
    }
    frame->boxes = boxes;
    frame->scores = scores;
    frame->labels = labels;
    tracker->capacity = tracker->count + count;
    tracker->tracks = realloc(tracker->tracks, tracker->capacity * sizeof(edge_track) + 1);
    CHECK(tracker->tracks != NULL);
    size_t room = (tracker->capacity + EDGE_TRACKER_SPARE) * EDGE_TRACKER_SCRATCH;
    void *scratch = owned(d, room);

    CHECK_EQ(edge_tracker_step(tracker, frame, ids, scratch, room - 1), -EINVAL);
    int tracked = edge_tracker_step(tracker, frame, ids, scratch, room);
    for (uint32_t i = 0; i < count; i++) {
        CHECK(ids[i] >= 0 && ids[i] <= tracker->last_id);
        tracked -= ids[i] > 0;
        for (uint32_t k = 0; k < i; k++) {
            CHECK(ids[i] == 0 || ids[i] != ids[k]);
        }
    }
    CHECK_EQ(tracked, 0);
    if (below(d, 8) == 0) {
        edge_filter *filters = owned(d, tracker->count * sizeof *filters);
        edge_tracker_export(tracker, filters);
        for (uint32_t i = 0; i < tracker->count; i++) {
            tracker->tracks[i].filter = filters[i];
        }
        edge_tracker_import(tracker);
    }
    release_all(d);
}

static inline size_t grid_scratch_bytes(int32_t width, int32_t height)
{
    return (size_t)(EDGE_GRID_SCRATCH * (width + EDGE_GRID_SPARE) * (height + EDGE_GRID_SPARE));
}

/* A copy is the same with and without vectors, and so is its normalised form. */
static inline void grey_case(struct draw *d)
{
    edge_image image = noisy_image(d);
    edge_grid grid = {1 + below(d, 70), 1 + below(d, 6)};
    int32_t oversampling = below(d, 2) ? 2 : 4;
    int despeckle = below(d, 2);
    float gain = hostile_number(d, 0.25f);
    size_t count = (size_t)(grid.width * grid.height);
    size_t bytes = grid_scratch_bytes(oversampling * grid.width, oversampling * grid.height);
    void *scratch = owned(d, bytes);
    const uint8_t *levels = below(d, 2) ? noise(d, 256) : NULL;
    uint8_t *grey = owned(d, count);
    uint8_t *medians = owned(d, (size_t)grid.height);
    uint8_t *out[2] = {owned(d, count), owned(d, count)};

    for (int vectors = 0; vectors < 2; vectors++) {
        edge_image_use_vectors(vectors);
        edge_lighting lighting;
        CHECK_EQ(
            edge_grey_shrink(&image, grid, oversampling, despeckle, levels, grey, scratch, bytes),
            0);
        CHECK_EQ(edge_grey_measure(grid, grey, NULL, medians, &lighting), 0);
        CHECK(lighting.count == (int64_t)count && lighting.contrast <= 255 * lighting.count);
        CHECK_EQ(edge_grey_normalise(grid, grey, medians, gain, out[vectors]), 0);
    }
    CHECK(memcmp(out[0], out[1], count) == 0);
    CHECK_EQ(edge_grey_shrink(&image, grid, oversampling, 0, NULL, grey, scratch, bytes - 1),
             -EINVAL);
    release_all(d);
}

static inline uint8_t *noisy_mask(struct draw *d, size_t count)
{
    uint8_t *mask = noise(d, count);
    int32_t density = below(d, 17);
    for (size_t i = 0; i < count; i++) {
        mask[i] = mask[i] < density * density;
    }
    return mask;
}

/* Each cell that has changed is in one blob, and blobs lie within the grid. */
static inline void motion_case(struct draw *d)
{
    edge_grid grid = {1 + below(d, 70), 1 + below(d, 12)};
    size_t count = (size_t)(grid.width * grid.height);
    size_t bytes = grid_scratch_bytes(grid.width, grid.height);
    edge_blob *blobs = owned(d, bytes);
    const uint8_t *grey = noise(d, count);
    const uint8_t *reference = noise(d, count);
    const uint8_t *mask = noisy_mask(d, count);
    const uint8_t *optional_mask = below(d, 2) ? mask : NULL;
    uint8_t *changed = owned(d, count);
    uint8_t *solid = owned(d, count);

    edge_change_rule rule = {.sample_step = 1 + below(d, 5)};
    rule.noise_factor = hostile_number(d, 0.5f);
    rule.min_difference = hostile_number(d, 8);
    rule.max_difference = hostile_number(d, 16);
    int extent =
        edge_motion_changes(grid, grey, reference, optional_mask, &rule, changed, blobs, bytes);
    CHECK(extent >= 0 && (size_t)extent <= count);

    int cells =
        edge_grey_compare(grid, grey, reference, optional_mask, (uint8_t)below(d, 255), changed);
    int blob_count = edge_motion_blobs(grid, changed, NULL, 1, blobs, bytes);
    for (int i = 0; i < blob_count; i++) {
        CHECK(blobs[i].x1 >= 0 && blobs[i].x2 <= grid.width);
        CHECK(blobs[i].y1 >= 0 && blobs[i].y2 <= grid.height);
        cells -= blobs[i].area;
    }
    CHECK_EQ(cells, 0);

    int32_t specks = 0;
    double min_area = hostile_number(d, 1);
    CHECK(edge_motion_objects(grid, changed, mask, min_area, solid, &specks, blobs, bytes) >= 0);
    CHECK_EQ(edge_motion_blobs(grid, changed, mask, 1, blobs, bytes - 1), -EINVAL);

    double area_and_box[8];
    for (int i = 0; i < 8; i++) {
        area_and_box[i] = hostile_number(d, 10);
    }
    uint8_t affected = 2;
    CHECK_EQ(edge_motion_affects(grid, changed, area_and_box, area_and_box + 4, 1, 0.02, &affected),
             0);
    CHECK(affected <= 1);
    release_all(d);
}

/* Whatever the boxes and the clock do, a step ends, and no id occurs twice in a frame. */
static inline void tracker_case(struct draw *d)
{
    edge_tracker tracker = {.high = 0.5, .low = 0.1, .start = 0.6, .overlap = 0.2, .lost = 1e9};
    tracker.confirm = 1 + below(d, 3);
    uint64_t now = 0;
    for (int32_t i = 0, frames = below(d, 30); i < frames; i++) {
        uint64_t elapsed = below(d, 32) ? (uint64_t)below(d, 16) * 100000000u : UINT64_C(1) << 63;
        now += elapsed;
        edge_tracker_frame frame = {
            .now = (int64_t)now, .elapsed = (double)elapsed, .retention = 1e9, .first = i == 0};
        frame.model_rank = (int32_t)below(d, 3);
        step_case(d, &tracker, &frame);
    }
    free(tracker.tracks);
}

#endif

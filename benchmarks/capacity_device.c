/* A mock accelerator for node_capacity.py. It has the output of YOLOX-Nano, and finds the walkers by
 * their colours. */
#include <stdint.h>
#include <stdlib.h>
#include <time.h>

enum { SIDE = 416, ROWS = 3549, COLUMNS = 85, BLOBS = 64, CANDIDATES = 4 };

struct blob {
    int colour, x1, y1, x2, y2;
};

/* Returns 0 for a grey pixel, and otherwise which of its channels are strong. */
static int colour_at(const void *image, int is_float, int x, int y)
{
    int value[3];
    for (int channel = 0; channel < 3; channel++)
        value[channel] = is_float ? (int)((const float *)image)[(channel * SIDE + y) * SIDE + x]
                                  : ((const uint8_t *)image)[3 * (y * SIDE + x) + channel];
    if (abs(value[0] - value[1]) < 60 && abs(value[1] - value[2]) < 60)
        return 0;

    int high = value[0], low = value[0];
    for (int channel = 1; channel < 3; channel++) {
        high = value[channel] > high ? value[channel] : high;
        low = value[channel] < low ? value[channel] : low;
    }
    int middle = (high + low) / 2;
    return (value[0] > middle) | (value[1] > middle) << 1 | (value[2] > middle) << 2;
}

static int continues(const struct blob *blob, int colour, int x, int y)
{
    return blob->colour == colour && y <= blob->y2 && blob->x1 - 2 <= x && x <= blob->x2;
}

static int find_blobs(const void *image, int is_float, struct blob *blobs)
{
    int count = 0;
    for (int y = 0; y < SIDE; y += 2)
        for (int x = 0; x < SIDE; x += 2) {
            int colour = colour_at(image, is_float, x, y), i = 0;
            if (!colour)
                continue;
            while (i < count && !continues(&blobs[i], colour, x, y))
                i++;
            if (i == BLOBS)
                continue;
            if (i == count)
                blobs[count++] = (struct blob){colour, x, y, x, y};
            blobs[i].x1 = x < blobs[i].x1 ? x : blobs[i].x1;
            blobs[i].x2 = x + 2 > blobs[i].x2 ? x + 2 : blobs[i].x2;
            blobs[i].y2 = y + 2;
        }
    return count;
}

/* Writes several candidates for each blob, and returns after `duration_ns`. Specks score low. */
void mock_infer(const void *image, int is_float, float *output, long duration_ns)
{
    struct timespec end;
    clock_gettime(CLOCK_MONOTONIC, &end);
    end.tv_sec += (end.tv_nsec + duration_ns) / 1000000000;
    end.tv_nsec = (end.tv_nsec + duration_ns) % 1000000000;

    struct blob blobs[BLOBS];
    int count = find_blobs(image, is_float, blobs);
    for (int i = 0; i < CANDIDATES * BLOBS; i++) {
        float *row = output + i * (ROWS / (CANDIDATES * BLOBS)) * COLUMNS;
        row[4] = 0;
        if (i / CANDIDATES >= count)
            continue;
        const struct blob *blob = &blobs[i / CANDIDATES];
        float width = blob->x2 - blob->x1, height = blob->y2 - blob->y1, rank = i % CANDIDATES;
        row[0] = blob->x1 + width / 2 + 0.2f * rank;
        row[1] = blob->y1 + height / 2;
        row[2] = width;
        row[3] = height;
        row[4] = (width < 8 || height < 22 ? 0.05f : 0.85f) - 0.01f * rank;
        row[5] = 1;
    }
    clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL);
}

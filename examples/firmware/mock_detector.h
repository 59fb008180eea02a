/* Stands for a camera's NPU: it reports one "person" around the bright pixels of a frame. */
#ifndef MOCK_DETECTOR_H
#define MOCK_DETECTOR_H

#include "capture.h"

#include <edgesdk/results.h>

enum { MOCK_BRIGHT = 200 };

/* Returns the number of detections in `found`: 1, or 0 if no pixel is bright. */
static inline uint32_t mock_detect(const struct capture *capture, const struct planes *frame,
                                   edge_detection *found)
{
    unsigned left = capture->width, top = capture->height, right = 0, bottom = 0;
    for (unsigned y = 0; y < capture->height; y++) {
        for (unsigned x = 0; x < capture->width; x++) {
            if (frame->luma[(size_t)y * frame->luma_stride + x] < MOCK_BRIGHT)
                continue;
            left = x < left ? x : left;
            top = y < top ? y : top;
            right = x >= right ? x + 1 : right;
            bottom = y + 1;
        }
    }
    *found = (edge_detection){.x1 = (float)left,
                              .y1 = (float)top,
                              .x2 = (float)right,
                              .y2 = (float)bottom,
                              .score = 0.9f,
                              .label = "person"};
    return right > 0;
}

#endif

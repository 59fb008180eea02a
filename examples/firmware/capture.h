/* What a camera chip delivers: frames from a V4L2 device, a file or a synthetic scene, and encoded
 * video from a mock encoder. All sizes are in pixels and bytes. */
#ifndef CAPTURE_H
#define CAPTURE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>

enum { CAPTURE_BUFFERS = 4, CAPTURE_PLANES = 2 };

/* An NV12 frame as hardware delivers it: each plane may be padded, and lie anywhere. */
struct planes {
    const uint8_t *luma, *chroma;
    unsigned luma_stride, chroma_stride;
};

struct capture {
    unsigned width, height, stride, chroma_stride;

    int device;    /* -1 without one */
    unsigned type; /* enum v4l2_buf_type */
    unsigned count, planes_count;
    unsigned taken; /* the index of the buffer that capture_next() has returned */
    struct {
        void *start;
        size_t length;
    } buffers[CAPTURE_BUFFERS][CAPTURE_PLANES];

    FILE *file;      /* NULL without one */
    bool loops;      /* whether the file restarts at its end; a pipe cannot */
    uint8_t *pixels; /* of the file or the scene */
    uint64_t drawn;  /* frames drawn so far */
};

/* Opens `path` as an NV12 V4L2 device, or the scene if it is NULL. 0 or -errno. The driver may
 * change the size: read it back from `capture`. */
int capture_open(struct capture *capture, const char *path, unsigned width, unsigned height);

/* Opens a file or pipe of NV12 frames without padding. 0 or -errno. */
int capture_open_file(struct capture *capture, const char *path, unsigned width, unsigned height);

/* Waits for the next frame, which stays valid until capture_release(). Returns 0 or -errno:
 * -EAGAIN if there is none within a second, -EIO if it is damaged, and -ENODATA at a file's end. */
int capture_next(struct capture *capture, struct planes *frame);
int capture_release(struct capture *capture);

/* Releases a frame that was not used. The scene then shows it again, so that the square's position
 * follows from the number of used frames. */
int capture_skip(struct capture *capture);

/* Copies `frame` to `to`, with capture->stride bytes per row. */
void capture_copy(const struct capture *capture, const struct planes *frame, void *to);

/* Waits for the next frame, copies it and releases it. Returns like capture_next(). */
int capture_frame(struct capture *capture, void *to);

void capture_close(struct capture *capture);

/* Stands for a hardware encoder: it replays a file of H.264 in Annex B form, without B-frames. */
struct mock_encoder {
    uint8_t *data;
    size_t bytes;
    size_t position;
};

/* Returns 0 or -errno: -EBADMSG unless `path` is a regular file that begins with a frame. */
int mock_encoder_open(struct mock_encoder *encoder, const char *path);

/* Sets *unit to the next access unit, and returns its size. The file restarts at its end. */
size_t mock_encoder_next(struct mock_encoder *encoder, const uint8_t **unit);

void mock_encoder_close(struct mock_encoder *encoder);

#endif

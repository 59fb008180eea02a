/* A mock V4L2 driver for FFmpeg, loaded with LD_PRELOAD. Its device is /dev/zero, which also
 * provides the buffers, so every byte of a frame is 0.
 *
 * It follows the kernel's "Streaming I/O (Memory Mapping)" and "Buffer Flags". $WEBCAM_FORMAT is a
 * FourCC. $WEBCAM_FRAMES has a letter for each frame of a stream, and its last one is repeated:
 * i is intact, d has V4L2_BUF_FLAG_ERROR, s is too short, and w waits for ever.
 * $WEBCAM_BUS names a lock file for a bus that carries one stream. Another fails with ENOSPC. */
#include <errno.h>
#include <fcntl.h>
#include <linux/videodev2.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { WIDTH = 64, HEIGHT = 48, FRAME_BYTES = 2 * WIDTH * HEIGHT, BUFFERS = 8, FPS = 50 };

static const char *next_frame;
static _Atomic unsigned queued; /* one bit for each buffer */

static void dequeue(struct v4l2_buffer *buffer)
{
    char kind = *next_frame;
    if (next_frame[1] != '\0') {
        next_frame++;
    }
    do {
        usleep(1000000 / FPS);
    } while (kind == 'w' || queued == 0);

    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    buffer->timestamp.tv_sec = now.tv_sec;
    buffer->timestamp.tv_usec = now.tv_nsec / 1000;
    buffer->bytesused = kind == 's' ? FRAME_BYTES / 2 : FRAME_BYTES;
    buffer->flags = kind == 'd' ? V4L2_BUF_FLAG_ERROR : 0;
    buffer->index = (unsigned)__builtin_ctz(queued);
    queued &= ~(1U << buffer->index);
}

static void describe_format(struct v4l2_pix_format *format)
{
    format->width = WIDTH;
    format->height = HEIGHT;
    format->field = V4L2_FIELD_NONE;
    format->colorspace = V4L2_COLORSPACE_REC709;
    format->quantization = V4L2_QUANTIZATION_FULL_RANGE;
    memcpy(&format->pixelformat, getenv("WEBCAM_FORMAT"), sizeof format->pixelformat);
}

int ioctl(int descriptor, unsigned long command, void *argument)
{
    struct v4l2_buffer *buffer = argument;
    switch ((unsigned)command) {
    case VIDIOC_QUERYCAP:
        ((struct v4l2_capability *)argument)->capabilities =
            V4L2_CAP_VIDEO_CAPTURE | V4L2_CAP_STREAMING;
        break;
    case VIDIOC_G_INPUT:
        *(int *)argument = 0;
        break;
    case VIDIOC_G_FMT:
    case VIDIOC_S_FMT:
        describe_format(&((struct v4l2_format *)argument)->fmt.pix);
        break;
    case VIDIOC_G_PARM:
        ((struct v4l2_streamparm *)argument)->parm.capture.timeperframe.numerator = 1;
        ((struct v4l2_streamparm *)argument)->parm.capture.timeperframe.denominator = FPS;
        break;
    case VIDIOC_REQBUFS:
        ((struct v4l2_requestbuffers *)argument)->count = BUFFERS;
        break;
    case VIDIOC_QUERYBUF:
        buffer->length = FRAME_BYTES;
        break;
    case VIDIOC_QBUF:
        queued |= 1U << buffer->index;
        break;
    case VIDIOC_DQBUF:
        dequeue(buffer);
        break;
    case VIDIOC_STREAMON:
        if (getenv("WEBCAM_BUS") &&
            flock(open(getenv("WEBCAM_BUS"), O_CREAT | O_RDWR, 0600), LOCK_EX | LOCK_NB) != 0) {
            errno = ENOSPC;
            return -1;
        }
        next_frame = getenv("WEBCAM_FRAMES");
        break;
    case VIDIOC_ENUMINPUT:
    case VIDIOC_STREAMOFF:
        break;
    default:
        return (int)syscall(SYS_ioctl, descriptor, command, argument);
    }
    return 0;
}

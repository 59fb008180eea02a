/* A mock V4L2 driver around the example's capture.c: mock_v4l2 FILE single|nv12|nv12m
 *
 * It follows the kernel's "Single- and multi-planar APIs". FILE holds its buffers. The first
 * frame is damaged. Prints the second, whose luma is Y and whose chroma is C; padding is a dot.
 * Link with -Wl,--wrap=ioctl. */
#include "capture.h"

#include <errno.h>
#include <linux/videodev2.h>
#include <string.h>
#include <unistd.h>

enum { WIDTH = 4, HEIGHT = 2, STRIDE = 6, CHROMA_STRIDE = 8, OFFSET = 16, PAGE = 65536 };
static const char *mode;
static unsigned sequence;
static int queued;

static int set_format(struct v4l2_format *format, unsigned planes)
{
    if (format->type == V4L2_BUF_TYPE_VIDEO_CAPTURE) {
        format->fmt.pix = (struct v4l2_pix_format){.width = WIDTH,
                                                   .height = HEIGHT,
                                                   .pixelformat = V4L2_PIX_FMT_NV12,
                                                   .bytesperline = STRIDE};
        return 0;
    }
    format->fmt.pix_mp = (struct v4l2_pix_format_mplane){
        .width = WIDTH,
        .height = HEIGHT,
        .pixelformat = planes == 1 ? V4L2_PIX_FMT_NV12 : V4L2_PIX_FMT_NV12M,
        .num_planes = (uint8_t)planes,
        .plane_fmt = {{.bytesperline = STRIDE}, {.bytesperline = CHROMA_STRIDE}}};
    return 0;
}

static int describe(int fd, struct v4l2_buffer *buffer, unsigned planes)
{
    const char *luma = planes == 1 ? "YYYY..YYYY..CCCC.." : "YYYY..YYYY..";
    unsigned offset = buffer->type == V4L2_BUF_TYPE_VIDEO_CAPTURE ? 0 : OFFSET;
    if (ftruncate(fd, 2 * PAGE) < 0 || pwrite(fd, luma, strlen(luma), offset) < 0 ||
        pwrite(fd, "CCCC....", CHROMA_STRIDE, PAGE + offset) < 0)
        return -1;
    if (buffer->type == V4L2_BUF_TYPE_VIDEO_CAPTURE) {
        buffer->length = PAGE;
        buffer->m.offset = 0;
        return 0;
    }

    if (buffer->length < planes)
        return -1;
    for (unsigned i = 0; i < planes; i++)
        buffer->m.planes[i] =
            (struct v4l2_plane){.length = PAGE, .m.mem_offset = i * PAGE, .data_offset = offset};
    return 0;
}

int __wrap_ioctl(int fd, unsigned long command, void *argument)
{
    unsigned type =
        strcmp(mode, "single") ? V4L2_BUF_TYPE_VIDEO_CAPTURE_MPLANE : V4L2_BUF_TYPE_VIDEO_CAPTURE;
    unsigned planes = strcmp(mode, "nv12m") ? 1 : 2;
    errno = EINVAL;
    switch (command) {
    case VIDIOC_QUERYCAP:
        *(struct v4l2_capability *)argument = (struct v4l2_capability){
            .capabilities = V4L2_CAP_DEVICE_CAPS | V4L2_CAP_VIDEO_CAPTURE_MPLANE,
            .device_caps = type == V4L2_BUF_TYPE_VIDEO_CAPTURE ? V4L2_CAP_VIDEO_CAPTURE
                                                               : V4L2_CAP_VIDEO_CAPTURE_MPLANE};
        return 0;
    case VIDIOC_S_FMT:
        return ((struct v4l2_format *)argument)->type == type ? set_format(argument, planes) : -1;
    case VIDIOC_REQBUFS:
        return ((struct v4l2_requestbuffers *)argument)->type == type ? 0 : -1;
    case VIDIOC_STREAMON:
        return *(unsigned *)argument == type ? 0 : -1;
    case VIDIOC_QBUF:
        queued++;
        break;
    case VIDIOC_DQBUF:
        queued--;
        ((struct v4l2_buffer *)argument)->flags = sequence++ == 0 ? V4L2_BUF_FLAG_ERROR : 0;
        break;
    }
    return ((struct v4l2_buffer *)argument)->type == type ? describe(fd, argument, planes) : -1;
}

int main(int argc, char **argv)
{
    char frame[] = "..................";
    struct capture capture;
    mode = argv[argc - 1];
    if (capture_open(&capture, argv[1], 640, 480) < 0 || capture_frame(&capture, frame) != -EIO)
        return 1;
    if (capture_frame(&capture, frame) < 0 || queued != CAPTURE_BUFFERS)
        return 1;
    capture_close(&capture);
    return puts(frame) < 0;
}

#include "capture.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/videodev2.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

enum { GREY = 96, BRIGHT = 235, NO_COLOUR = 128, SIDE = 48 };

/* The types of NAL units, from table 7-1 of H.264. */
enum { NAL_SLICE = 1, NAL_IDR_SLICE = 5, NAL_SEI = 6, NAL_DELIMITER = 9, NAL_TYPE_MASK = 0x1f };
enum { START_CODE_BYTES = 3, FIRST_MACROBLOCK_IS_0 = 0x80 };

/* A buffer's description, in the form of either API. Must not be copied: it points to itself. */
struct description {
    struct v4l2_buffer buffer;
    struct v4l2_plane planes[CAPTURE_PLANES];
};

static int request(int device, unsigned long command, void *argument)
{
    int result;
    do
        result = ioctl(device, command, argument);
    while (result < 0 && errno == EINTR);
    return result < 0 ? -errno : 0;
}

static bool is_multi_planar(const struct capture *c)
{
    return c->type == V4L2_BUF_TYPE_VIDEO_CAPTURE_MPLANE;
}

static int request_buffer(struct capture *c, unsigned long command, unsigned index,
                          struct description *to)
{
    *to = (struct description){
        .buffer = {.type = c->type, .memory = V4L2_MEMORY_MMAP, .index = index}};
    if (is_multi_planar(c)) {
        to->buffer.m.planes = to->planes;
        to->buffer.length = c->planes_count;
    }
    int error = request(c->device, command, &to->buffer);
    if (!is_multi_planar(c)) {
        to->planes[0].length = to->buffer.length;
        to->planes[0].m.mem_offset = to->buffer.m.offset;
    }
    return error;
}

/* Some drivers, such as those of Rockchip's camera interfaces, have only the multi-planar API. */
static unsigned buffer_type(int device)
{
    struct v4l2_capability reply = {0};
    request(device, VIDIOC_QUERYCAP, &reply);
    uint32_t abilities =
        reply.capabilities & V4L2_CAP_DEVICE_CAPS ? reply.device_caps : reply.capabilities;
    return abilities & V4L2_CAP_VIDEO_CAPTURE_MPLANE ? V4L2_BUF_TYPE_VIDEO_CAPTURE_MPLANE
                                                     : V4L2_BUF_TYPE_VIDEO_CAPTURE;
}

static int set_single_planar_format(struct capture *c)
{
    struct v4l2_format format = {.type = c->type};
    struct v4l2_pix_format *image = &format.fmt.pix;
    image->width = c->width;
    image->height = c->height;
    image->pixelformat = V4L2_PIX_FMT_NV12;
    int error = request(c->device, VIDIOC_S_FMT, &format);
    if (error < 0 || image->pixelformat != V4L2_PIX_FMT_NV12)
        return error < 0 ? error : -EPROTONOSUPPORT;

    c->width = image->width;
    c->height = image->height;
    c->planes_count = 1;
    c->stride = image->bytesperline;
    c->chroma_stride = image->bytesperline;
    return 0;
}

/* NV12 has both planes in one piece of memory, and NV12M each in its own. */
static int set_multi_planar_format(struct capture *c, uint32_t pixel_format, unsigned planes_count)
{
    struct v4l2_format format = {.type = c->type};
    struct v4l2_pix_format_mplane *image = &format.fmt.pix_mp;
    image->width = c->width;
    image->height = c->height;
    image->pixelformat = pixel_format;
    image->num_planes = (uint8_t)planes_count;
    int error = request(c->device, VIDIOC_S_FMT, &format);
    if (error < 0 || image->pixelformat != pixel_format || image->num_planes != planes_count)
        return error < 0 ? error : -EPROTONOSUPPORT;

    c->width = image->width;
    c->height = image->height;
    c->planes_count = planes_count;
    c->stride = image->plane_fmt[0].bytesperline;
    c->chroma_stride = image->plane_fmt[planes_count - 1].bytesperline;
    return 0;
}

static int set_format(struct capture *c)
{
    if (!is_multi_planar(c))
        return set_single_planar_format(c);
    if (set_multi_planar_format(c, V4L2_PIX_FMT_NV12, 1) == 0)
        return 0;
    return set_multi_planar_format(c, V4L2_PIX_FMT_NV12M, 2);
}

static int map_and_queue(struct capture *c, unsigned index)
{
    struct description reply;
    int error = request_buffer(c, VIDIOC_QUERYBUF, index, &reply);
    for (unsigned i = 0; error == 0 && i < c->planes_count; i++) {
        const struct v4l2_plane *plane = &reply.planes[i];
        void *start = mmap(NULL, plane->length, PROT_READ | PROT_WRITE, MAP_SHARED, c->device,
                           (off_t)plane->m.mem_offset);
        if (start == MAP_FAILED)
            return -errno;
        c->buffers[index][i].start = start;
        c->buffers[index][i].length = plane->length;
    }
    return error < 0 ? error : request_buffer(c, VIDIOC_QBUF, index, &reply);
}

static int start(struct capture *c)
{
    c->type = buffer_type(c->device);
    struct v4l2_requestbuffers buffers = {
        .type = c->type, .memory = V4L2_MEMORY_MMAP, .count = CAPTURE_BUFFERS};
    int error = set_format(c);
    if (error == 0)
        error = request(c->device, VIDIOC_REQBUFS, &buffers);
    while (error == 0 && c->count < buffers.count && c->count < CAPTURE_BUFFERS)
        error = map_and_queue(c, c->count++);
    return error < 0 ? error : request(c->device, VIDIOC_STREAMON, &c->type);
}

int capture_open(struct capture *c, const char *path, unsigned width, unsigned height)
{
    *c = (struct capture){
        .width = width, .height = height, .stride = width, .chroma_stride = width, .device = -1};
    if (!path) {
        c->pixels = malloc((size_t)width * height * 3 / 2);
        return c->pixels ? 0 : -ENOMEM;
    }
    c->device = open(path, O_RDWR | O_CLOEXEC);
    if (c->device < 0)
        return -errno;
    int error = start(c);
    if (error < 0)
        capture_close(c);
    return error;
}

int capture_open_file(struct capture *c, const char *path, unsigned width, unsigned height)
{
    int error = capture_open(c, NULL, width, height);
    if (error == 0 && !(c->file = fopen(path, "rb"))) {
        error = -errno;
        capture_close(c);
    }
    return error;
}

/* A triangle wave, so that the square turns round at the edges. */
static unsigned wander(uint64_t step, unsigned range)
{
    unsigned at = (unsigned)(step % (2 * range));
    return at < range ? at : 2 * range - at;
}

static void draw(struct capture *c, uint8_t *to)
{
    memset(to, GREY, (size_t)c->stride * c->height);
    memset(to + (size_t)c->stride * c->height, NO_COLOUR, (size_t)c->stride * c->height / 2);
    unsigned x = wander(3 * c->drawn, c->width - SIDE);
    unsigned y = wander(2 * c->drawn, c->height - SIDE);
    for (unsigned row = y; row < y + SIDE; row++)
        memset(to + (size_t)row * c->stride + x, BRIGHT, SIDE);
    c->drawn++;
}

/* Returns `bytes` at `offset` in a plane of the taken buffer, or NULL if the plane is too short. */
static const uint8_t *locate(const struct capture *c, unsigned plane, size_t offset, size_t bytes)
{
    size_t length = c->buffers[c->taken][plane].length;
    const uint8_t *start = c->buffers[c->taken][plane].start;
    return offset <= length && bytes <= length - offset ? start + offset : NULL;
}

static int dequeue(struct capture *c, struct planes *frame)
{
    struct pollfd ready = {.fd = c->device, .events = POLLIN};
    if (poll(&ready, 1, 1000) <= 0)
        return -EAGAIN;
    struct description reply;
    int error = request_buffer(c, VIDIOC_DQBUF, 0, &reply);
    if (error < 0)
        return error;
    c->taken = reply.buffer.index;

    size_t luma_bytes = (size_t)c->stride * c->height;
    size_t chroma_bytes = (size_t)c->chroma_stride * c->height / 2;
    size_t luma_offset = reply.planes[0].data_offset;
    frame->luma = locate(c, 0, luma_offset, luma_bytes);
    if (c->planes_count == 1)
        frame->chroma = locate(c, 0, luma_offset + luma_bytes, chroma_bytes);
    else
        frame->chroma = locate(c, 1, reply.planes[1].data_offset, chroma_bytes);
    /* A driver returns a damaged frame like any other, and only sets this flag. */
    if (frame->luma && frame->chroma && !(reply.buffer.flags & V4L2_BUF_FLAG_ERROR))
        return 0;
    capture_release(c);
    return -EIO;
}

static int read_frame(struct capture *c)
{
    size_t bytes = (size_t)c->stride * c->height * 3 / 2;
    if (fread(c->pixels, bytes, 1, c->file) == 1)
        return 0;
    if (!c->loops || fseek(c->file, 0, SEEK_SET) < 0)
        return -ENODATA;
    return fread(c->pixels, bytes, 1, c->file) == 1 ? 0 : -ENODATA;
}

int capture_next(struct capture *c, struct planes *frame)
{
    frame->luma_stride = c->stride;
    frame->chroma_stride = c->chroma_stride;
    if (c->device >= 0)
        return dequeue(c, frame);

    size_t luma_bytes = (size_t)c->stride * c->height;
    frame->luma = c->pixels;
    frame->chroma = c->pixels + luma_bytes;
    if (c->file)
        return read_frame(c);
    draw(c, c->pixels);
    return 0;
}

int capture_release(struct capture *c)
{
    struct description reply;
    return c->device < 0 ? 0 : request_buffer(c, VIDIOC_QBUF, c->taken, &reply);
}

int capture_skip(struct capture *c)
{
    if (c->drawn > 0)
        c->drawn--;
    return capture_release(c);
}

void capture_copy(const struct capture *c, const struct planes *frame, void *to)
{
    size_t luma_bytes = (size_t)c->stride * c->height;
    memcpy(to, frame->luma, luma_bytes);
    for (size_t row = 0; row < c->height / 2; row++)
        memcpy((uint8_t *)to + luma_bytes + row * c->stride,
               frame->chroma + row * frame->chroma_stride, c->width);
}

int capture_frame(struct capture *c, void *to)
{
    struct planes frame;
    int error = capture_next(c, &frame);
    if (error < 0)
        return error;

    capture_copy(c, &frame, to);
    return capture_release(c);
}

void capture_close(struct capture *c)
{
    for (unsigned index = 0; index < c->count; index++)
        for (unsigned i = 0; i < c->planes_count; i++)
            if (c->buffers[index][i].start)
                munmap(c->buffers[index][i].start, c->buffers[index][i].length);
    if (c->device >= 0)
        close(c->device);
    if (c->file)
        fclose(c->file);
    free(c->pixels);
    *c = (struct capture){.device = -1};
}

/* Returns where the access unit at `begin` ends, or `begin` if no slice follows. After a slice, the
 * next unit begins with a header, or with the first slice of a frame (H.264, 7.4.1.2.3). */
static size_t end_of_unit(const struct mock_encoder *e, size_t begin)
{
    bool has_slice = false;
    for (size_t at = begin; at + START_CODE_BYTES + 1 < e->bytes; at++) {
        if (e->data[at] != 0 || e->data[at + 1] != 0 || e->data[at + 2] != 1)
            continue;

        const uint8_t *nal = e->data + at + START_CODE_BYTES;
        unsigned type = nal[0] & NAL_TYPE_MASK;
        bool is_slice = type == NAL_SLICE || type == NAL_IDR_SLICE;
        bool is_header = type >= NAL_SEI && type <= NAL_DELIMITER;
        if (has_slice && (is_header || (is_slice && (nal[1] & FIRST_MACROBLOCK_IS_0))))
            return e->data[at - 1] == 0 ? at - 1 : at; /* a start code may have four bytes */
        has_slice |= is_slice;
    }
    return has_slice ? e->bytes : begin;
}

static int map_file(struct mock_encoder *e, int file)
{
    struct stat status;
    if (fstat(file, &status) < 0)
        return -errno;
    if (!S_ISREG(status.st_mode) || status.st_size <= START_CODE_BYTES)
        return -EBADMSG;

    void *data = mmap(NULL, (size_t)status.st_size, PROT_READ, MAP_PRIVATE, file, 0);
    if (data == MAP_FAILED)
        return -errno;
    e->data = data;
    e->bytes = (size_t)status.st_size;
    return 0;
}

int mock_encoder_open(struct mock_encoder *e, const char *path)
{
    *e = (struct mock_encoder){0};
    int file = open(path, O_RDONLY | O_CLOEXEC | O_NONBLOCK);
    if (file < 0)
        return -errno;
    int error = map_file(e, file);
    close(file);
    if (error < 0)
        return error;

    bool has_start_code = !memcmp(e->data, "\0\0\1", 3) || !memcmp(e->data, "\0\0\0\1", 4);
    if (has_start_code && end_of_unit(e, 0) > 0)
        return 0;
    mock_encoder_close(e);
    return -EBADMSG;
}

size_t mock_encoder_next(struct mock_encoder *e, const uint8_t **unit)
{
    size_t begin = e->position;
    e->position = end_of_unit(e, begin);
    if (e->position == begin) {
        begin = 0;
        e->position = end_of_unit(e, 0);
    }
    *unit = e->data + begin;
    return e->position - begin;
}

void mock_encoder_close(struct mock_encoder *e)
{
    if (e->data)
        munmap(e->data, e->bytes);
    *e = (struct mock_encoder){0};
}

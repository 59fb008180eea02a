/* Reads frames with the firmware example's capture.c: read_frames DEVICE COMMAND
 *
 * Runs COMMAND once the device streams, and then prints "ok" or the error of each frame. */
#include "capture.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

enum { WIDTH = 320, HEIGHT = 180, FRAMES = 3 * CAPTURE_BUFFERS };

int main(int argc, char **argv)
{
    struct capture capture;
    if (argc != 3 || capture_open(&capture, argv[1], WIDTH, HEIGHT) < 0 || system(argv[2]) != 0)
        return 1;

    void *frame = malloc((size_t)capture.stride * capture.height * 3 / 2);
    for (int count = 0; frame && count < FRAMES;) {
        int error = capture_frame(&capture, frame);
        if (error == -EAGAIN)
            continue;
        puts(error < 0 ? strerror(-error) : "ok");
        count++;
    }

    free(frame);
    capture_close(&capture);
    return 0;
}

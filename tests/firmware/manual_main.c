/* Calls the functions that the manual prints. test_manual.py puts them before this text. */
#include <string.h>
#include <unistd.h>

enum { WIDTH = 160, HEIGHT = 120, SIDE = 40 };

static const char *ring_name;

/* Draws a square that moves from side to side, and prints the results so far. */
static int draw(void *pixels)
{
    static edge_results_reader *results, *measurements;
    static int step;
    int left = step++ % (2 * (WIDTH - SIDE));
    left = left > WIDTH - SIDE ? 2 * (WIDTH - SIDE) - left : left;
    memset(pixels, 128, WIDTH * HEIGHT * 3 / 2);
    for (int row = 40; row < 40 + SIDE; row++) {
        memset((char *)pixels + row * WIDTH + left, 235, SIDE);
    }
    print_detections(&results, ring_name);
    print_line_count(&measurements, ring_name);
    return usleep(10000);
}

static void describe(const edge_frame *frame)
{
    printf("frame %ux%u\n", frame->width, frame->height);
}

int main(int argc, char **argv)
{
    if (argc != 3) {
        return 2;
    }
    setvbuf(stdout, NULL, _IOLBF, 0);
    ring_name = argv[2];
    if (strcmp(argv[1], "publish") == 0) {
        return publish_frames(ring_name, WIDTH, HEIGHT, draw) != 0;
    }
    return read_frames(ring_name, describe) != -EDGE_E_ENDED;
}

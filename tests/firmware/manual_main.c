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

/* Publishes both outputs until it is stopped. The video has only a slice's header. */
static int publish_outputs(void)
{
    static unsigned char nv12[SMALL_BYTES];
    static const unsigned char keyframe[] = {0, 0, 0, 1, 0x65, 0x88};
    edge_ring_writer *ring = NULL;
    edge_packets_writer *video = NULL;
    int error = 0;
    while (error >= 0) {
        error = publish_small_frame(&ring, ring_name, nv12, 0);
        if (error == 0) {
            error = publish_packet(&video, ring_name, keyframe, sizeof keyframe, 0);
        }
        puts("published");
        usleep(10000);
    }
    return 1;
}

/* Leaves a ring with one frame that has a person. */
static int publish_person(void)
{
    edge_ring_writer *ring;
    edge_frame frame;
    if (edge_ring_create(&ring, ring_name, &(edge_ring_config){.slot_bytes = 64}) != 0) {
        return 1;
    }
    int error = edge_ring_begin(ring, 64, &frame);
    error = error != 0 ? error : commit_with_person(ring, &frame);
    edge_ring_writer_close(ring, 0);
    return error != 0;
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
    if (strcmp(argv[1], "outputs") == 0) {
        return publish_outputs();
    }
    if (strcmp(argv[1], "person") == 0) {
        return publish_person();
    }
    return read_frames(ring_name, describe) != -EDGE_E_ENDED;
}

/* Detects objects in JPEG files with a cluster, and prints FILE LABEL SCORE X1 Y1 X2 Y2 for each.
 *
 *   edge_detect BUNDLE MODEL [--seed HOST:PORT] [--regions tiles | X,Y,W,H]... IMAGE.jpg...
 *
 * Exits with code 1 if a file failed, and with code 2 if the arguments or the bundle are invalid.
 */
#include <edgesdk/client.h>

#include <errno.h>
#include <fcntl.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define MS UINT64_C(1000000)
#define DISCOVERY (10000 * MS)
#define BUDGET (20000 * MS)
#define PATIENCE (180000 * MS) /* for one file: a node may have to download the model first */
#define IMAGE_BYTES (16 << 20)
#define BYTES_IN_FLIGHT (512 << 10) /* bounds the memory; a larger file is sent alone */
enum { WINDOW = 4 };

/* Answers arrive in any order, and wait here to be printed in the order of the files. */
static struct job {
    enum { WAITING, IN_FLIGHT, ENDED } state;
    const char *path;
    edge_ns began;
    size_t bytes;
    char error[EDGE_CLIENT_MESSAGE_BYTES];
    uint32_t count;
} jobs[WINDOW];
static edge_item items[WINDOW][EDGE_CLIENT_ITEMS_MAX];

static edge_rectangle rectangles[EDGE_CLIENT_RECTANGLES_MAX];
static edge_request_options options = {.rectangles = rectangles};

static edge_client *client;
static size_t bytes_in_flight;
static edge_ns interval, next_submit;         /* pacing, which starts when a node asks for it */
static char fatal[EDGE_CLIENT_MESSAGE_BYTES]; /* a failure that every further file would repeat */

static edge_ns now_ns(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (edge_ns)t.tv_sec * 1000 * MS + (edge_ns)t.tv_nsec;
}

static void fail(struct job *job, const char *reason)
{
    job->state = ENDED;
    snprintf(job->error, sizeof job->error, "%s", reason);
}

static void submit(struct job *job, const char *model)
{
    struct stat file;
    int fd = open(job->path, O_RDONLY | O_NONBLOCK);
    if (fd < 0 || fstat(fd, &file) < 0) {
        fail(job, strerror(errno));
    } else if (!S_ISREG(file.st_mode) || file.st_size == 0 || file.st_size > IMAGE_BYTES) {
        fail(job, "not a JPEG file of up to 16 MiB");
    } else if (bytes_in_flight == 0 || bytes_in_flight + (size_t)file.st_size <= BYTES_IN_FLIGHT) {
        job->bytes = (size_t)file.st_size;
        void *jpeg = mmap(NULL, job->bytes, PROT_READ, MAP_PRIVATE, fd, 0);
        edge_request request = {.model = model,
                                .jpeg = jpeg,
                                .size = job->bytes,
                                .deadline_ns = now_ns() + BUDGET,
                                .tag = (uint64_t)(job - jobs)};
        int error =
            jpeg == MAP_FAILED ? -errno : edge_client_submit_with(client, &request, &options);
        if (jpeg != MAP_FAILED)
            munmap(jpeg, job->bytes);
        if (error < 0) {
            fail(job, edge_strerror(error));
        } else {
            job->state = IN_FLIGHT;
            bytes_in_flight += job->bytes;
            next_submit = now_ns() + interval;
        }
    }
    if (fd >= 0)
        close(fd);
}

static void on_answer(const edge_answer *answer)
{
    struct job *job = &jobs[answer->tag];
    uint32_t status = answer->status;
    bool is_temporary = status == EDGE_STATUS_LIMITED || status == EDGE_STATUS_BUSY ||
                        status == EDGE_STATUS_LOADING;
    bytes_in_flight -= job->bytes;
    if (status == EDGE_STATUS_OK) {
        job->state = ENDED;
        job->count = answer->count;
        memcpy(items[answer->tag], answer->items, answer->count * sizeof(edge_item));
        interval -= interval / 16;
    } else if (is_temporary && now_ns() < job->began + PATIENCE) {
        job->state = WAITING;
        interval = interval < 1000 * MS ? interval + interval / 2 + 2 * MS : interval;
        next_submit = now_ns() + interval;
    } else {
        fail(job, answer->message);
        if (is_temporary || status == EDGE_STATUS_NO_NODE || status == EDGE_STATUS_NO_MODEL)
            strcpy(fatal, answer->message);
    }
}

static bool print(const struct job *job)
{
    for (uint32_t i = 0; i < job->count; i++) {
        const edge_item *item = &items[job - jobs][i];
        printf("%s %s %.3f %.1f %.1f %.1f %.1f\n", job->path, item->label, item->score, item->x1,
               item->y1, item->x2, item->y2);
    }
    if (job->error[0])
        fprintf(stderr, "edge_detect: %s: %s\n", job->path, job->error);
    return !job->error[0];
}

static bool detect(const char *model, char **paths, int count)
{
    bool succeeded = true;
    for (int begun = 0, printed = 0; printed < count;) {
        for (; begun < count && begun < printed + WINDOW; begun++)
            jobs[begun % WINDOW] = (struct job){.path = paths[begun], .began = now_ns()};
        edge_ns timeout = UINT64_MAX;
        for (int i = printed; i < begun; i++) {
            struct job *job = &jobs[i % WINDOW];
            edge_ns now = now_ns();
            if (job->state == WAITING && fatal[0])
                fail(job, fatal);
            else if (job->state == WAITING && now >= next_submit)
                submit(job, model);
            else if (job->state == WAITING)
                timeout = next_submit - now;
            if (job->state == WAITING)
                break;
        }
        if (jobs[printed % WINDOW].state == ENDED)
            succeeded &= print(&jobs[printed++ % WINDOW]);
        else
            edge_client_wait(client, timeout);
        edge_answer answer;
        while (edge_client_take(client, &answer, 1) == 1)
            on_answer(&answer);
    }
    return succeeded;
}

/* Adds "tiles" or "X,Y,W,H" to the options. Returns false if it is neither, or if both are given.
 */
static bool add_regions(const char *text)
{
    edge_rectangle box;
    char rest;
    if (strcmp(text, "tiles") == 0)
        options.tiles = 1;
    else if (options.rectangles_count < EDGE_CLIENT_RECTANGLES_MAX && !strchr(text, '-') &&
             sscanf(text, "%u,%u,%u,%u%c", &box.x, &box.y, &box.width, &box.height, &rest) == 4)
        rectangles[options.rectangles_count++] = box;
    else
        return false;
    return !options.tiles || options.rectangles_count == 0;
}

int main(int argc, char **argv)
{
    char message[EDGE_CLIENT_MESSAGE_BYTES];
    const char *seeds[EDGE_CLIENT_SEEDS_MAX];
    edge_client_config config = {
        .seeds = seeds, .slots = WINDOW, .image_bytes = IMAGE_BYTES, .error = message};
    int count = 0; /* of the positional arguments, which move to the start of argv */
    bool is_valid = true;
    for (int i = 1; i < argc; i++) {
        if (!strcmp(argv[i], "--seed") && i + 1 < argc &&
            config.seeds_count < EDGE_CLIENT_SEEDS_MAX)
            seeds[config.seeds_count++] = argv[++i];
        else if (!strcmp(argv[i], "--regions") && i + 1 < argc)
            is_valid &= add_regions(argv[++i]);
        else if (strncmp(argv[i], "--", 2) == 0)
            is_valid = false;
        else
            argv[count++] = argv[i];
    }
    if (!is_valid || count < 3 || !argv[1][0] || strlen(argv[1]) > 255) {
        fprintf(stderr, "usage: edge_detect BUNDLE MODEL [--seed HOST:PORT] "
                        "[--regions tiles | X,Y,W,H]... IMAGE.jpg...\n");
        return 2;
    }
    config.bundle = argv[0];
    if (edge_client_open(&client, &config) < 0) {
        fprintf(stderr, "edge_detect: %s\n", message);
        return 2;
    }
    /* Requests would wait for a node too, but for as long as a model may take to load. */
    edge_client_info info;
    edge_ns give_up = now_ns() + DISCOVERY;
    while (edge_client_get_info(client, &info) == 0 && info.nodes == 0 && now_ns() < give_up)
        edge_client_wait(client, 5 * MS);
    strcpy(fatal, info.message);
    bool succeeded = detect(argv[1], argv + 2, count - 2);
    edge_client_close(client);
    if (fflush(stdout) != 0 || ferror(stdout)) {
        perror("edge_detect: cannot write the results");
        return 1;
    }
    return !succeeded;
}

/* load.c - submits one image at a fixed rate, for tests and benchmarks. Prints a line per request:
 *
 *   TAG STATUS_NAME LATENCY_US NODE_US COUNT NODE_ID MESSAGE
 *
 * The status is `full` if submit() had no slot. Exits with code 1 unless each request ends once. */
#include "../src/base.h"

#include <errno.h>
#include <getopt.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

static const char usage[] =
    "usage: client_load BUNDLE MODEL IMAGE.jpg [--seed HOST:PORT]... [--no-discovery]\n"
    "       [--nv12 WxH] --rate PER_SECOND --seconds S --deadline-ms MS [--in-flight N]";

static void require(bool condition, int code, const char *message)
{
    if (!condition) {
        fprintf(stderr, "client_load: %s\n", message);
        _Exit(code);
    }
}

static void *read_image(const char *path, size_t *size)
{
    FILE *file = fopen(path, "rb");
    require(file && fseek(file, 0, SEEK_END) == 0 && ftell(file) > 0, 2, "cannot read the image");
    *size = (size_t)ftell(file);
    void *data = malloc(*size);
    rewind(file);
    require(data && fread(data, 1, *size, file) == *size, 2, "cannot read the image");
    fclose(file);
    return data;
}

/* `submitted_at` is 0 for a request that is not open. */
static void run(edge_client *client, edge_request request, uint64_t count, double rate,
                edge_ns budget)
{
    edge_ns *submitted_at = calloc((size_t)count, sizeof *submitted_at), start = monotonic_ns();
    require(submitted_at != NULL, 2, "too many requests");
    edge_answer answer;
    for (uint64_t next = 0, open = 0; next < count || open > 0;) {
        edge_ns now = monotonic_ns(), due = start + (edge_ns)((double)next * 1e9 / rate);
        if (next == count) {
            require(edge_client_wait(client, budget + 10 * SECOND) == 1, 1,
                    "a request never ended");
        } else if (now < due) {
            edge_client_wait(client, due - now);
        } else {
            request.tag = next++;
            request.deadline_ns = now + budget;
            int error = edge_client_submit(client, &request);
            require(error == 0 || error == -EAGAIN, 2, edge_strerror(error));
            if (error == 0) {
                submitted_at[request.tag] = now;
                open++;
            } else {
                printf("%" PRIu64 " full 0 0 0 - every slot is in use\n", request.tag);
            }
        }
        for (; edge_client_take(client, &answer, 1) == 1; open--) {
            require(answer.tag < count && submitted_at[answer.tag], 1, "a request ended twice");
            printf("%" PRIu64 " %s %" PRIu64 " %" PRIu64 " %u %s %s\n", answer.tag,
                   edge_status_name(answer.status),
                   (monotonic_ns() - submitted_at[answer.tag]) / 1000, answer.node_ns / 1000,
                   answer.count, answer.node[0] ? answer.node : "-", answer.message);
            submitted_at[answer.tag] = 0;
        }
    }
    require(edge_client_wait(client, 20 * MS) == 0, 1, "a request ended twice");
    free(submitted_at);
}

int main(int argc, char **argv)
{
    static const struct option options[] = {
        {"seed", 1, NULL, 'a'},      {"no-discovery", 0, NULL, 'D'},
        {"nv12", 1, NULL, 'n'},      {"rate", 1, NULL, 'r'},
        {"seconds", 1, NULL, 's'},   {"deadline-ms", 1, NULL, 'd'},
        {"in-flight", 1, NULL, 'i'}, {0}};
    char message[EDGE_CLIENT_MESSAGE_BYTES];
    const char *seeds[EDGE_CLIENT_SEEDS_MAX];
    edge_client_config config = {.seeds = seeds, .error = message};
    edge_request request = {0};
    double rate = 0, seconds = 0, deadline_ms = 0;
    for (int option; (option = getopt_long(argc, argv, "", options, NULL)) != -1;) {
        if (option == 'a' && config.seeds_count < EDGE_CLIENT_SEEDS_MAX) {
            seeds[config.seeds_count++] = optarg;
        } else if (option == 'D') {
            config.no_discovery = 1;
        } else if (option == 'n') {
            require(sscanf(optarg, "%ux%u", &request.width, &request.height) == 2, 2, usage);
        } else if (option == 'i') {
            config.slots = (uint32_t)strtoul(optarg, NULL, 10);
        } else {
            require(option == 'r' || option == 's' || option == 'd', 2, usage);
            *(option == 'r' ? &rate : option == 's' ? &seconds : &deadline_ms) = atof(optarg);
        }
    }
    require(optind + 3 == argc && rate > 0 && seconds > 0 && deadline_ms > 0, 2, usage);
    require(rate * seconds < 1e8 && deadline_ms <= 60000, 2, "too many requests, or over 60 s");
    void *image = read_image(argv[optind + 2], &request.size);
    *(request.width ? &request.nv12 : &request.jpeg) = image;
    request.model = argv[optind + 1];
    config.bundle = argv[optind];
    config.image_bytes = (uint32_t)request.size;
    edge_client *client;
    require(edge_client_open(&client, &config) == 0, 2, message);
    edge_client_info info;
    edge_ns give_up = monotonic_ns() + 5 * SECOND;
    while (edge_client_get_info(client, &info) == 0 && !info.nodes && monotonic_ns() < give_up) {
        edge_client_wait(client, 5 * MS);
    }
    setvbuf(stdout, NULL, _IOLBF, 0);
    run(client, request, (uint64_t)MAX(rate * seconds + 0.5, 1), rate,
        (edge_ns)(deadline_ms * 1e6));
    edge_client_close(client);
    free(image);
    return 0;
}

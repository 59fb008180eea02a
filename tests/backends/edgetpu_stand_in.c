/* A mock of libedgetpu.so.1: its C API and the plugin that LiteRT loads, without a device.
 *
 * It follows tflite/edgetpu_c.cc and tflite/edgetpu_delegate_for_custom_op.cc of
 * google-coral/libedgetpu, tag release-grouper. By default it is a build for TensorFlow 2.17 to
 * 2.19. With -DMISMATCHED, it is Google's build for TensorFlow 2.5, whose TfLiteRegistration ends
 * after `version`. An interpreter with a longer struct reads arbitrary bytes for the later fields.
 * It calls the same functions of TfLiteContext as libedgetpu, so that their offsets are tested.
 *
 * Claims the nodes named edgetpu-custom-op, which give 255 - x for each float. EDGETPU_COUNT is the
 * number of sticks (1). The file EDGETPU_FAULT holds what goes wrong now: error, abort, hang, busy
 * (no stick opens) or gone (nor is one listed). EDGETPU_LOG gets the options of each delegate.
 * The faults slow, crash and blind are as in stand_ins/device_faults.py.
 * EDGETPU_PATH is the first stick's path in sysfs.
 *
 * With -DOTHER_NPU, it is a mock of another vendor's delegate. It claims the builtin operator SUB
 * instead, and rejects every option but `core`. The fault unbuildable makes its claim fail.
 *
 * The structs mirror tensorflow/lite/core/c/common.h as far as they are used. */
#include <signal.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

typedef struct {
    int size, data[];
} ints;
typedef struct {
    int type;
    float *data;
    ints *dims;
    float scale;
    int32_t zero_point;
    int allocation_type;
    size_t bytes;
    const void *allocation;
    const char *name;
    void *delegate;
    int buffer_handle;
    bool stale, variable;
    int quantization;
    void *parameters, *sparsity;
    const ints *dims_signature;
} tensor;
typedef struct {
    ints *inputs, *outputs, *intermediates, *temporaries;
    void *user_data;
} node;
typedef struct context context;
typedef struct {
    void *(*init)(context *, const char *, size_t);
    void (*free)(context *, void *);
    int (*prepare)(context *, node *);
    int (*invoke)(context *, node *);
    const char *(*profiling)(const context *, const node *);
    int32_t builtin_code;
    const char *custom_name;
    int version;
    void *external, *async_kernel;
    uint64_t inplace_operator;
    void *beyond[8];
} registration;
typedef struct delegate {
    void *data;
    int (*prepare)(context *, struct delegate *);
    void *copy_from, *copy_to, *free_handle;
    int64_t flags;
    void *opaque;
} delegate;
struct context {
    size_t tensors_size;
    int (*plan)(context *, ints **);
    tensor *tensors;
    void *impl;
    int (*resize)(context *, tensor *, ints *);
    void (*report)(context *, const char *, ...);
    int (*add)(context *, int, int *);
    int (*get_node)(context *, int, node **, registration **);
    int (*replace)(context *, registration, const ints *, delegate *);
    int threads;
    void *(*get_external)(context *, int);
    void (*set_external)(context *, int, void *);
};
typedef struct {
    delegate *delegate;
    ints *nodes_to_replace;
} delegate_parameters;

enum { EDGETPU_CONTEXT = 2 }; /* kTfLiteEdgeTpuContext */

static int refresh(context *c)
{
    (void)c;
    return 0;
}

static struct {
    int type;
    int (*refresh)(context *);
} tpu = {EDGETPU_CONTEXT, refresh};

static bool fault(const char *kind)
{
    char found[16] = "";
    const char *path = getenv("EDGETPU_FAULT");
    FILE *file = path ? fopen(path, "r") : NULL;
    if (!file)
        return false;
    bool is = fscanf(file, "%15s", found) == 1 && !strcmp(found, kind);
    fclose(file);
    return is;
}

static void *init(context *c, const char *buffer, size_t length)
{
    (void)c, (void)length;
    const delegate_parameters *parameters = (const void *)buffer;
    return parameters->nodes_to_replace->size ? &tpu : NULL;
}

static int prepare(context *c, node *n)
{
    if (n->user_data != &tpu || c->get_external(c, EDGETPU_CONTEXT) != &tpu) {
        c->report(c, "Failed to retrieve TPU context.");
        return 1;
    }
    tensor *out = &c->tensors[n->outputs->data[0]];
    size_t size = sizeof(ints) + (size_t)out->dims->size * sizeof(int);
    return c->resize(c, out, memcpy(malloc(size), out->dims, size));
}

static int invoke(context *c, node *n)
{
    if (fault("abort")) {
        fputs("HandleQueuedBulkIn transfer in failed\n", stderr);
        abort();
    }
    while (fault("hang"))
        usleep(10000);
    if (fault("error")) {
        c->report(c, "the stand-in was told to fail");
        return 1;
    }
    const tensor *in = &c->tensors[n->inputs->data[0]];
    tensor *out = &c->tensors[n->outputs->data[0]];
    bool is_blind = fault("blind");
    for (size_t i = 0; i < out->bytes / sizeof(float); i++)
        out->data[i] = is_blind ? 0 : 255 - in->data[i];
    return 0;
}

static bool is_supported(const registration *r)
{
#ifdef OTHER_NPU
    return r->builtin_code == 41; /* kTfLiteBuiltinSub */
#else
    return r->custom_name && !strcmp(r->custom_name, "edgetpu-custom-op");
#endif
}

static int claim(context *c, delegate *d)
{
    ints *plan;
    c->set_external(c, EDGETPU_CONTEXT, &tpu);
    if (fault("unbuildable") || c->plan(c, &plan))
        return 1;
    ints *mine = malloc(sizeof(ints) + (size_t)plan->size * sizeof(int));
    mine->size = 0;
    for (int i = 0; i < plan->size; i++) {
        node *n;
        registration *r;
        if (!c->get_node(c, plan->data[i], &n, &r) && is_supported(r))
            mine->data[mine->size++] = plan->data[i];
    }
    registration kernel = {.init = init,
                           .prepare = prepare,
                           .invoke = invoke,
                           .custom_name = "EdgeTpuStandIn",
                           .version = 1};
#ifdef MISMATCHED
    size_t size = offsetof(registration, external);
#else
    size_t size = offsetof(registration, beyond);
#endif
    memset((char *)&kernel + size, 0xab, sizeof kernel - size);
    int result = c->replace(c, kernel, mine, d);
    free(mine);
    return result;
}

delegate *tflite_plugin_create_delegate(char **keys, char **values, size_t n,
                                        void (*report)(const char *))
{
    (void)report; /* as libedgetpu: never called */
#ifdef OTHER_NPU
    for (size_t i = 0; i < n; i++) {
        if (strcmp(keys[i], "core")) {
            report("unknown option");
            return NULL;
        }
    }
#endif
    const char *path = getenv("EDGETPU_LOG");
    FILE *log = path ? fopen(path, "a") : NULL;
    for (size_t i = 0; log && i < n; i++)
        fprintf(log, "%s=%s\n", keys[i], values[i]);
    if (log)
        fclose(log);
    if (fault("crash"))
        raise(SIGSEGV);
    if (fault("slow")) {
        FILE *file = fopen(getenv("EDGETPU_FAULT"), "w");
        fputs("building", file);
        fclose(file);
        pause();
    }
    if (fault("gone") || fault("busy"))
        return NULL;
    delegate *made = calloc(1, sizeof *made);
    made->prepare = claim;
    made->flags = 1; /* dynamic tensors: else the nodes would be prepared before they are claimed */
    return made;
}

void tflite_plugin_destroy_delegate(delegate *d)
{
#ifdef OTHER_NPU
    if (!d) /* LiteRT passes the result of a failed creation, which a library may not expect */
        abort();
#endif
    free(d);
}

struct device {
    int type;
    const char *path;
};

struct device *edgetpu_list_devices(size_t *count)
{
    static struct device sticks[4] = {
        {1, "/sys/bus/usb/1"}, {1, "/sys/bus/usb/2"}, {0, "/dev/apex_0"}, {0, "/dev/apex_1"}};
    if (getenv("EDGETPU_PATH"))
        sticks[0].path = getenv("EDGETPU_PATH");
    const char *said = getenv("EDGETPU_COUNT");
    *count = fault("gone") ? 0 : said ? (size_t)atoi(said) : 1;
    return *count ? sticks : NULL;
}

void edgetpu_free_devices(struct device *devices)
{
    (void)devices;
}

const char *edgetpu_version(void)
{
    return "stand-in";
}

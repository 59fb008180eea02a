/* client.h - requests inference from the nodes of an edgesdk cluster. Link libedgesdk_client.
 *
 * A client has one background thread, which finds nodes, stays connected to a few of them over
 * mutual TLS 1.3, and sends each request to the node that is expected to answer soonest. If that
 * node fails, freezes or has no time, the request is repeated on another one. Every request that
 * submit() accepts ends exactly once, by its deadline, as an answer from take().
 *
 * Images are sent one at a time. If the uplink is too slow for all of them, the newest that can
 * still arrive is sent next, and those that cannot end unsent, with EDGE_STATUS_LATE.
 *
 * If a node has a camera with the URI "client:NAME", every image of the client NAME is also a frame
 * of that camera, and take_measurements() returns what its applications measure. A camera that
 * detects by itself calls submit_detections(), and needs to send no images.
 *
 * Memory: open() reserves (slots + nodes + 2) x image_bytes of address space for images. A page
 * becomes resident when it is first used, and the same buffers are reused whenever possible. After
 * open(), only the TLS library and libc allocate memory, a bounded amount per connection.
 *
 * Threads: any thread may call any function, but take() from one thread at a time, and close()
 * only after all other calls have returned. The library's threads block all signals, and never
 * raise SIGPIPE. A process may have several clients. If it also uses Mbed TLS elsewhere, that
 * library must be built with MBEDTLS_THREADING_C.
 *
 * fork(): every call on an inherited handle returns -EDGE_E_FORKED, and close() does nothing.
 * The child may open a new client. fork() waits for a running call of the TLS library to return.
 *
 * The library never reads the date, and writes no files. Errors are negative, as in edgesdk.h. A
 * NULL pointer returns -EINVAL unless stated otherwise.
 */
#ifndef EDGESDK_CLIENT_H
#define EDGESDK_CLIENT_H

#include <edgesdk/results.h>
#include <edgesdk/ring.h>

#ifdef __cplusplus
extern "C" {
#endif

#define EDGE_CLIENT_SLOTS_MAX 256
#define EDGE_CLIENT_NODES_MAX 8
#define EDGE_CLIENT_SEEDS_MAX 16
#define EDGE_CLIENT_ITEMS_MAX 256
#define EDGE_CLIENT_RECTANGLES_MAX 64
#define EDGE_CLIENT_MEASUREMENTS_MAX 8
#define EDGE_CLIENT_MESSAGE_BYTES 256

/* Only `bundle` is required. Zero selects the default for the other fields. */
typedef struct edge_client_config {
    const char *bundle;       /* path of the file from `edgesdk cluster add NAME --client` */
    const char *const *seeds; /* "HOST:PORT" of nodes; one suffices to learn of the others */
    uint32_t seeds_count;     /* at most EDGE_CLIENT_SEEDS_MAX */
    uint32_t no_discovery;    /* 1: send no multicast DNS queries; requires a seed */
    uint32_t slots;           /* requests submitted and not yet taken, at most 256; 0 means 8 */
    uint32_t image_bytes;     /* size of the largest image, at most 64 MiB; 0 means 4 MiB */
    uint32_t nodes;           /* nodes to stay connected to, at most 8; 0 means 4 */
    char *error; /* NULL, or EDGE_CLIENT_MESSAGE_BYTES bytes in which open() explains a failure */
} edge_client_config;

/* `model` and exactly one of `jpeg` and `nv12` are required. */
typedef struct edge_request {
    const char *model; /* a name, or a requirement such as "detect, has class person" */
    const void *jpeg;
    const void *nv12;      /* height * 3 / 2 rows of `stride` bytes */
    size_t size;           /* bytes at `jpeg`; for NV12, 0 or the bytes at `nv12`, as a check */
    edge_ns deadline_ns;   /* a time of CLOCK_MONOTONIC; 0 means in 1 s. Limited to 60 s from now */
    uint64_t tag;          /* any value; the answer repeats it */
    uint32_t width;        /* NV12: pixels, even */
    uint32_t height;       /* NV12: pixels, even */
    uint32_t stride;       /* NV12: bytes per row; 0 means `width` */
    uint32_t colour_space; /* NV12: enum edge_colour_space */
    uint32_t colour_range; /* NV12: enum edge_colour_range */
    uint32_t limit;        /* the most items to return; 0 or more than 256 means 256 */
    float threshold;       /* the lowest score to return, up to 1; 0 means the model's default */
} edge_request;

/* In the image's pixels. The part that lies outside the image is ignored. */
typedef struct edge_rectangle {
    uint32_t x, y, width, height;
} edge_rectangle;

/* Further fields of a request. Zero selects the default.
 *
 * A node shrinks an image to the model's input, which loses small objects. With regions, which are
 * either `tiles` or `rectangles`, it detects in parts of the image, at one inference each. */
typedef struct edge_request_options {
    edge_ns capture_ns;               /* a time of CLOCK_MONOTONIC; 0 means now */
    const edge_rectangle *rectangles; /* where to detect, such as where something has moved */
    const void *chroma; /* NV12: height / 2 rows, if they do not directly follow those of the luma
                           plane. `nv12` and `size` then describe only the luma plane */
    uint32_t chroma_stride;    /* bytes per row at `chroma`; 0 means `stride` */
    uint32_t rectangles_count; /* at most EDGE_CLIENT_RECTANGLES_MAX */
    uint32_t tiles;            /* 1: detect in overlapping tiles that cover the image */
    uint32_t reserved[9];      /* must be 0 */
} edge_request_options;

/* What the camera itself has detected in one frame. */
typedef struct edge_detection_list {
    const edge_detection *items; /* boxes in pixels of that frame; `track_id` is ignored */
    uint32_t count;              /* 0: the frame has no objects, and `items` may be NULL */
    uint32_t width, height; /* of that frame, up to 65535; with an image, two zeros mean its size */
    uint32_t reserved[5];   /* must be 0 */
} edge_detection_list;

enum edge_status {
    EDGE_STATUS_OK = 0,        /* the model ran; it may have detected nothing */
    EDGE_STATUS_BUSY = 1,      /* no node had time before the deadline */
    EDGE_STATUS_LATE = 2,      /* the deadline passed, or the image could not arrive by then */
    EDGE_STATUS_LIMITED = 3,   /* this client exceeds its rate limit */
    EDGE_STATUS_NO_MODEL = 4,  /* no connected node has the model */
    EDGE_STATUS_LOADING = 5,   /* the model was still being loaded at the deadline */
    EDGE_STATUS_INVALID = 6,   /* the node rejected the image or a field */
    EDGE_STATUS_FAILED = 7,    /* inference failed */
    EDGE_STATUS_NO_CAMERA = 8, /* the request has no model, and no node runs its client's camera */
    EDGE_STATUS_NO_NODE = 256  /* no node was connected at the deadline */
};

/* A detection, or a classifier's result, whose box covers the image. */
typedef struct edge_item {
    float score;
    float x1, y1, x2, y2; /* in the image's pixels */
    uint32_t class_index;
    char label[64];
} edge_item;

/* All strings are terminated, and contain no ASCII control characters. */
typedef struct edge_answer {
    uint64_t tag;
    edge_ns latency_ns;     /* from submit() until the request ended */
    edge_ns node_ns;        /* the part of it that the node spent; 0 without a node's answer */
    const edge_item *items; /* best first; valid until the next take() or close() */
    uint32_t count;         /* of `items` */
    uint32_t total;         /* items that the model gave, before `limit` */
    uint32_t status;        /* enum edge_status */
    char node[64];          /* id of the node that answered, or empty */
    char message[EDGE_CLIENT_MESSAGE_BYTES]; /* why there are no results; empty on success */
} edge_answer;

/* Further fields of an answer. */
typedef struct edge_answer_details {
    uint32_t width, height; /* of the image to which the items refer; 0 unless the status is
                               EDGE_STATUS_OK, and from a node of release 0.4 */
    uint32_t reserved[6];
} edge_answer_details;

typedef struct edge_client edge_client;

/* Reads the bundle and starts the client. It does not wait for a node: requests do, until their
 * deadlines. The caller must close *out. `config` and its strings are not used after the call.
 * Early in a boot, the TLS library may block until the kernel's random generator is ready.
 *
 * Errors, which config->error explains:
 *   -ENOENT, -EACCES, ...  the bundle cannot be read
 *   -EBADMSG               the bundle is damaged, or the file is not a bundle
 *   -EKEYREJECTED          the bundle is a node's or an administrator's
 *   -EINVAL                a seed or another field is invalid
 *   -ENOMEM, -EMFILE, -EAGAIN
 */
EDGE_API int edge_client_open(edge_client **out, const edge_client_config *config);

/* Copies a request and its image into a slot, which is in use until its answer is taken. Returns 0
 * without waiting for the network. After an error there will be no answer.
 * Errors: -EAGAIN if all slots are in use; -EMSGSIZE if the image exceeds image_bytes; -EINVAL for
 * an invalid field, or a model of more than 255 bytes. */
EDGE_API int edge_client_submit(edge_client *client, const edge_request *request);

/* Like submit(), with `options`, which are copied too and may be NULL.
 *
 * The request's `model` may be NULL. The image is then only a frame of this client's camera, and
 * its answer has no items: EDGE_STATUS_OK says that the camera has received it. */
EDGE_API int edge_client_submit_with(edge_client *client, const edge_request *request,
                                     const edge_request_options *options);

/* Like submit_with(), for a frame that the camera has analysed itself: applications with
 * model = "camera" use `list`. Copies its first EDGE_CLIENT_ITEMS_MAX items, so put the best first.
 *
 * The image is optional unless the request has a model. It shows the same view as the list's frame,
 * at any size. If all connected nodes run release 0.10, they get only the image, and a request
 * without one ends with EDGE_STATUS_INVALID. */
EDGE_API int edge_client_submit_detections(edge_client *client, const edge_request *request,
                                           const edge_request_options *options,
                                           const edge_detection_list *list);

/* Takes up to `n` answers, in the order in which their requests ended, and frees their slots. Does
 * not block. Returns the number of answers, or 0 if there are none yet. */
EDGE_API int edge_client_take(edge_client *client, edge_answer *answers, uint32_t n);

/* Like take(), and stores the details of each answer in `details`, unless that is NULL. */
EDGE_API int edge_client_take_with(edge_client *client, edge_answer *answers,
                                   edge_answer_details *details, uint32_t n);

/* Copies up to `n` unseen records of this client's camera, oldest first, and returns their number.
 * Does not block, and wait() and fd() ignore them: call it for each frame. The client keeps the
 * newest EDGE_CLIENT_MEASUREMENTS_MAX. Read them with edge_measurements_find().
 *
 * A record's capture_mono_ns is the `capture_ns` of its image, or else the time of its submit().
 * Its frame_sequence and frame_epoch are the sequence and incarnation in the node's results. */
EDGE_API int edge_client_take_measurements(edge_client *client,
                                           struct edge_measurements *measurements, uint32_t n);

/* Blocks until take() can return an answer, or until `timeout` expires (UINT64_MAX: no timeout).
 * Returns 1 if an answer is available, and 0 on timeout or on a signal. */
EDGE_API int edge_client_wait(edge_client *client, edge_ns timeout);

/* Returns a descriptor for poll(), select() or epoll that is readable while take() can return an
 * answer. Do not read or close it. */
EDGE_API int edge_client_fd(edge_client *client);

typedef struct edge_client_info {
    uint64_t submitted; /* requests accepted */
    uint64_t succeeded; /* requests that ended with EDGE_STATUS_OK */
    uint64_t failed;    /* requests that ended otherwise */
    uint64_t repeated;  /* attempts after a request's first */
    uint32_t slots_used;
    uint32_t nodes;                          /* connected nodes */
    char message[EDGE_CLIENT_MESSAGE_BYTES]; /* why no node is connected; otherwise empty */
} edge_client_info;

/* Reports the state of the client. Does not block. */
EDGE_API int edge_client_get_info(edge_client *client, edge_client_info *info);

/* The rate is that of the latest uploads, including their encryption. It is 0 until images of more
 * than a few kilobytes have been sent, and a lower bound where one takes only milliseconds. */
typedef struct edge_client_uplink {
    uint64_t bytes_per_second;
    uint64_t unsent;         /* requests that ended without being sent, for lack of bandwidth */
    float frames_per_second; /* the rate, in images of the size that was last submitted */
    uint32_t reserved[7];
} edge_client_uplink;

/* Reports what the uplink can sustain. Does not block. */
EDGE_API int edge_client_get_uplink(edge_client *client, edge_client_uplink *uplink);

/* Returns "ok", "busy", "late", "limited", "no_model", "loading", "invalid", "failed", "no_camera"
 * or "no_node", in static storage. */
EDGE_API const char *edge_status_name(uint32_t status);

/* Closes a client without waiting for the network. NULL is allowed. Open requests and answers that
 * were not taken are discarded: to receive them, call wait() and take() until slots_used is 0. A
 * thread that is resolving a seed's name ends when that lookup returns. */
EDGE_API void edge_client_close(edge_client *client);

#ifdef __cplusplus
}
#endif
#endif

/* edgesdk.h - definitions common to all of libedgesdk: time, errors and version.
 *
 * Functions report failure with a negative number: -errno, or one of the codes below, which lie
 * outside the errno range. edge_strerror() describes both. The library does not write to stderr or
 * keep global state, and allocates memory only where documented.
 */
#ifndef EDGESDK_EDGESDK_H
#define EDGESDK_EDGESDK_H

#include <stddef.h>
#include <stdint.h>

/* The version of these headers. CMake and the Python package read the project's version here. */
#define EDGE_VERSION "0.12.0"

#if defined(__GNUC__)
#define EDGE_API __attribute__((visibility("default")))
#else
#define EDGE_API
#endif

/* The library's error codes: name, number, message. Numbers are never reused. */
#define EDGE_ERRORS(X)                                                                             \
    X(EDGE_E_MAGIC, 4097, "not an edgesdk segment, or one that is not finished")                   \
    X(EDGE_E_VERSION, 4098, "segment of another major version")                                    \
    X(EDGE_E_HEADER, 4099, "segment header contradicts itself")                                    \
    X(EDGE_E_TRUNCATED, 4100, "segment is shorter than its header says")                           \
    X(EDGE_E_WRITER, 4101, "another process is the writer")                                        \
    X(EDGE_E_READERS, 4102, "all reader places are taken")                                         \
    X(EDGE_E_NAME, 4103, "name has characters outside of [a-z0-9._-], or is too long")             \
    X(EDGE_E_FORKED, 4104, "handle was made before fork(); open it again in the child")            \
    X(EDGE_E_HOLDS, 4105, "readers hold as many frames as they may")                               \
    X(EDGE_E_OWNER, 4106, "segment belongs to another user, or everybody may write it")            \
    X(EDGE_E_ENDED, 4107, "the writer ended the stream")

#ifdef __cplusplus
extern "C" {
#endif

/* cffi: begin */
/* Nanoseconds of CLOCK_MONOTONIC, unless the variable's name indicates another clock. */
typedef uint64_t edge_ns;

/* Returns the version, "MAJOR.MINOR.PATCH", in static storage. Thread-safe and async-signal-safe.
 */
EDGE_API const char *edge_version(void);

/* Returns the message for a negative return value (-errno or -EDGE_E_*), or "unknown error" for any
 * other number. The string is in static storage and never NULL. Thread-safe. */
EDGE_API const char *edge_strerror(int error);
/* cffi: end */

#define EDGE_ERROR_ENUM(name, number, text) name = number,
enum edge_error { EDGE_ERRORS(EDGE_ERROR_ENUM) };
#undef EDGE_ERROR_ENUM

#ifdef __cplusplus
}
#endif
#endif

/* shm.h - named shared memory, its ownership, and locks that are released when a process dies. */
#ifndef EDGE_SHM_H
#define EDGE_SHM_H

#include "atomics.h"
#include <edgesdk/edgesdk.h>

#include <sys/types.h>

#define SHM_NAME_MAX 63
#define SHM_PATH_MAX 96

/* "/dev/shm/edgesdk.KIND.NAME"; -EDGE_E_NAME. */
int shm_path(char path[SHM_PATH_MAX], const char *kind, const char *name);

/* Creates an unnamed segment and returns its descriptor. The memory is reserved, so that a full
 * /dev/shm gives -ENOSPC now instead of SIGBUS later. */
int shm_create(uint64_t bytes, mode_t mode);

/* Both name the segment `path`. shm_publish() returns -EEXIST if the name is taken. shm_replace()
 * replaces the named segment through `next_path`, and returns -EDGE_E_OWNER if another user owns
 * that. */
int shm_publish(int fd, const char *path);
int shm_replace(int fd, const char *path, const char *next_path);

/* Sets a named segment's permissions to `mode`, if they differ. -EPERM if it is another user's. */
int shm_set_mode(int fd, mode_t mode);

/* Names the segment, after removing a dead owner's segment of that name. An owner is alive while it
 * holds the lock `byte`; then the result is -EBUSY. */
int shm_claim(int fd, const char *path, uint32_t byte);

/* Opens an untrusted segment. It must be a regular file, not a link, and belong to a trusted user
 * unless `any_user` is set. Returns a descriptor, and the size in *bytes. */
int shm_open_named(const char *path, int any_user, uint64_t *bytes);

/* Returns 1 if `path` still names the file of `fd`, else 0. */
int shm_names(const char *path, int fd);

/* Returns 1 if the file of `fd` was deleted, else 0. Linux cannot name such a file again. */
int shm_deleted(int fd);

/* One-byte open file description locks. They also conflict between two opens in one process, and
 * end with the description's last descriptor. Returns 0, or -EAGAIN if the lock is held. */
int shm_lock(int fd, uint32_t byte);
void shm_unlock(int fd, uint32_t byte);
int shm_locked(int fd, uint32_t byte);

/* Detects fork(), with a page that the kernel wipes in the child. */
struct shm_guard {
    uint32_t *page;
    pid_t pid; /* the fallback if the kernel cannot wipe */
};
int shm_guard_open(struct shm_guard *guard);
void shm_guard_close(struct shm_guard *guard);
int shm_guard_asks(const struct shm_guard *guard);

static inline int shm_guard_forked(const struct shm_guard *guard)
{
    return guard->pid == 0 ? *guard->page == 0 : shm_guard_asks(guard);
}

#endif

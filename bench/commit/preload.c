/* A library for LD_PRELOAD that slows down syncs, and records system calls. strace would multiply the time of a commit.
 *
 * BENCH_SYNC_DELAY_US is added to each sync. BENCH_TIMELINE names a file with the layout of `struct timeline`, which
 * all processes share. `timeline.py` creates and reads it.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/select.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

struct call {
    int64_t begun_ns, ended_ns, thread, descriptor, result;
    char kind[8];
};

static struct timeline {
    int64_t capacity, count; /* Nothing is recorded while the capacity is 0. */
    struct call calls[];
} *timeline;

static long sync_delay_us;

__attribute__((constructor)) static void initialize(void) {
    const char *delay = getenv("BENCH_SYNC_DELAY_US"), *path = getenv("BENCH_TIMELINE");
    sync_delay_us = delay ? atol(delay) : 0;
    if (!path) return;
    int file = open(path, O_RDWR);
    timeline = mmap(NULL, lseek(file, 0, SEEK_END), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (timeline == MAP_FAILED) abort();
    close(file);
}

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

static void record(const char *kind, int64_t begun_ns, int descriptor, int64_t result) {
    static __thread pid_t thread;
    int64_t capacity = __atomic_load_n(&timeline->capacity, __ATOMIC_RELAXED);
    if (!capacity) return;
    if (!thread) thread = gettid();
    int64_t index = __atomic_fetch_add(&timeline->count, 1, __ATOMIC_RELAXED);
    if (index >= capacity) return;
    timeline->calls[index] = (struct call){begun_ns, now_ns(), thread, descriptor, result, ""};
    strcpy(timeline->calls[index].kind, kind);
}

static int delayed(int descriptor) {
    struct timespec delay = {sync_delay_us / 1000000, sync_delay_us % 1000000 * 1000};
    while (sync_delay_us && nanosleep(&delay, &delay) && errno == EINTR) {}
    return descriptor;
}

/* The body of a wrapper: it calls the C library's function, and records the call. */
#define FORWARD(kind, function, descriptor, ...)                        \
    static __typeof__(function) *real;                                  \
    if (!real) real = dlsym(RTLD_NEXT, #function);                      \
    int64_t begun_ns = timeline ? now_ns() : 0;                         \
    int64_t result = real(__VA_ARGS__);                                 \
    if (timeline) record(kind, begun_ns, descriptor, result);           \
    return result

int fsync(int file) { FORWARD("sync", fsync, file, delayed(file)); }
int fdatasync(int file) { FORWARD("sync", fdatasync, file, delayed(file)); }
ssize_t read(int file, void *data, size_t size) { FORWARD("read", read, file, file, data, size); }
ssize_t write(int file, const void *data, size_t size) { FORWARD("write", write, file, file, data, size); }
ssize_t writev(int file, const struct iovec *parts, int count) { FORWARD("write", writev, file, file, parts, count); }
ssize_t recv(int file, void *data, size_t size, int flags) { FORWARD("read", recv, file, file, data, size, flags); }

ssize_t send(int file, const void *data, size_t size, int flags) {
    FORWARD("write", send, file, file, data, size, flags);
}

ssize_t pwrite64(int file, const void *data, size_t size, off64_t offset) {
    FORWARD("write", pwrite64, file, file, data, size, offset);
}

int fcntl64(int file, int command, ...) {
    va_list arguments;
    va_start(arguments, command);
    void *argument = va_arg(arguments, void *);
    va_end(arguments);
    FORWARD("fcntl", fcntl64, file, file, command, argument);
}

int epoll_wait(int poller, struct epoll_event *events, int count, int timeout) {
    FORWARD("poll", epoll_wait, -1, poller, events, count, timeout);
}

int epoll_pwait(int poller, struct epoll_event *events, int count, int timeout, const sigset_t *signals) {
    FORWARD("poll", epoll_pwait, -1, poller, events, count, timeout, signals);
}

int select(int count, fd_set *readable, fd_set *writable, fd_set *failed, struct timeval *timeout) {
    FORWARD("poll", select, -1, count, readable, writable, failed, timeout);
}

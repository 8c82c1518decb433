// A library for LD_PRELOAD that gives a local disk the latency of a network volume. See volume.rs.
//
// KVBENCH_VOLUME names a file that holds a `struct control`. The file is mapped, so that kvbench can switch
// the delays on and off in running processes.

#define _GNU_SOURCE
// With these macros, the headers would define or rename `pread` themselves.
#undef _FORTIFY_SOURCE
#undef _FILE_OFFSET_BITS
#undef _TIME_BITS

#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <limits.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

// Larger reads come from compactions and scans, where read-ahead hides the latency.
#define RANDOM_READ_BYTES (128 << 10)

// Evaluates to libc's implementation of an overridden function.
#define LIBC(name)                                                                                           \
    ({                                                                                                       \
        static void *_Atomic address;                                                                        \
        if (!address) address = dlsym(RTLD_NEXT, #name);                                                     \
        (__typeof__(&name))(void *)address;                                                                  \
    })

struct control {
    uint32_t is_enabled;
    uint32_t read_us;
    uint32_t sync_us;
};

static const volatile struct control *control;

__attribute__((constructor)) static void map_control_file(void) {
    const char *path = getenv("KVBENCH_VOLUME");
    int file = path ? open(path, O_RDONLY) : -1;
    void *mapping = mmap(NULL, sizeof *control, PROT_READ, MAP_SHARED, file, 0);
    if (mapping == MAP_FAILED) {
        // Continuing would report the figures of the local disk as those of the network volume.
        perror("cannot map the control file KVBENCH_VOLUME");
        _exit(EXIT_FAILURE);
    }
    close(file);
    control = mapping;
}

static bool is_enabled(void) { return control && control->is_enabled; }

static bool is_uncached(int file) {
    if (!is_enabled()) {
        return false;
    }
    char descriptor[40], path[PATH_MAX];
    snprintf(descriptor, sizeof descriptor, "/proc/self/fd/%d", file);
    ssize_t length = readlink(descriptor, path, sizeof path - 1);
    path[length < 0 ? 0 : length] = '\0';
    return fnmatch("*.sst", path, 0) == 0 || fnmatch("*.blob", path, 0) == 0;
}

// Blocks only the calling thread, so that any number of delays can overlap.
static void delay(uint32_t us) {
    struct timespec remaining = {us / 1000000, us % 1000000 * 1000};
    while (clock_nanosleep(CLOCK_MONOTONIC, 0, &remaining, &remaining) == EINTR) {
    }
}

ssize_t pread64(int file, void *buffer, size_t bytes, off64_t offset) {
    if (bytes <= RANDOM_READ_BYTES && is_uncached(file)) {
        delay(control->read_us);
    }
    return LIBC(pread64)(file, buffer, bytes, offset);
}

ssize_t pread(int file, void *buffer, size_t bytes, off_t offset) {
    return pread64(file, buffer, bytes, offset);
}

ssize_t preadv64v2(int file, const struct iovec *buffers, int count, off64_t offset, int flags) {
    if (is_uncached(file)) {
        if (flags & RWF_NOWAIT) {
            errno = EAGAIN;
            return -1;
        }
        delay(control->read_us);
    }
    return LIBC(preadv64v2)(file, buffers, count, offset, flags);
}

ssize_t preadv2(int file, const struct iovec *buffers, int count, off_t offset, int flags) {
    return preadv64v2(file, buffers, count, offset, flags);
}

// The delay replaces the real sync, so that the result does not depend on the local disk.
static int simulate_sync(void) {
    delay(control->sync_us);
    return 0;
}

int fsync(int file) { return is_enabled() ? simulate_sync() : LIBC(fsync)(file); }

int fdatasync(int file) { return is_enabled() ? simulate_sync() : LIBC(fdatasync)(file); }

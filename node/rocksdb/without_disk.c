// RocksDB can read from its own cache alone, but not from the kernel's alone. These functions take the place of the two of libc by
// which it reaches table files (`PosixRandomAccessFile::Read`, `PosixFileSystem::NewRandomAccessFile`). They pass every call on,
// except on a thread that is between `dynamo_avoid_disk` and `dynamo_needed_disk`. See docs/adr/0025.

#define _GNU_SOURCE
// With these, the headers would define or rename the two functions themselves.
#undef _FORTIFY_SOURCE
#undef _FILE_OFFSET_BITS
#undef _TIME_BITS

#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdbool.h>
#include <sys/uio.h>
#include <unistd.h>

// To copy and check more would keep other requests waiting for longer than another thread takes to wake up.
#define BYTES_MAX (128 << 10)

static _Thread_local enum { ALLOWED, AVOIDED, NEEDED } disk;

void dynamo_avoid_disk(void) { disk = AVOIDED; }

bool dynamo_needed_disk(void) {
    bool needed = disk == NEEDED;
    disk = ALLOWED;
    return needed;
}

static int refuse(void) {
    disk = NEEDED;
    errno = EAGAIN;
    return -1;
}

ssize_t pread(int file, void *buffer, size_t bytes, off_t offset) {
    if (disk == ALLOWED) {
        return pread64(file, buffer, bytes, offset);
    }
    if (disk == NEEDED || bytes > BYTES_MAX) {
        return refuse();
    }
    // preadv2(2): with RWF_NOWAIT it gives what the page cache has, and fails where the kernel or the file system lacks the flag.
    // Linux 5.9 and 5.10 may give 0 before the end of the file (BUGS, there).
    struct iovec into = {buffer, bytes};
    ssize_t found = preadv2(file, &into, 1, offset, RWF_NOWAIT);
    return found == (ssize_t)bytes ? found : refuse();
}

// A table whose filter could not be read as it was opened would stay without one (`PartitionedFilterBlockReader::Create`).
int open(const char *path, int flags, ...) {
    if (disk != ALLOWED) {
        return refuse();
    }
    mode_t mode = 0;
    if ((flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE) {
        va_list rest;
        va_start(rest, flags);
        mode = va_arg(rest, mode_t);
        va_end(rest);
    }
    return open64(path, flags, mode);
}

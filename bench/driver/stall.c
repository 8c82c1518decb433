// A library for LD_PRELOAD that stalls the disk syncs of one node. See stall.py.
//
// A sync blocks while the file $STALL_DIRECTORY/<member> exists, where <member> is the directory that contains
// the node's --data-dir. Each blocked sync appends a byte to that file.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <libgen.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define POLL_INTERVAL_US 5000

static char marker[PATH_MAX];
static int (*libc_fsync)(int), (*libc_fdatasync)(int);

// glibc passes the process's arguments to constructors.
__attribute__((constructor)) static void initialize(int argc, char **argv) {
    libc_fsync = dlsym(RTLD_NEXT, "fsync");
    libc_fdatasync = dlsym(RTLD_NEXT, "fdatasync");
    const char *directory = getenv("STALL_DIRECTORY");
    for (int i = 1; directory && i + 1 < argc; i++) {
        if (strcmp(argv[i], "--data-dir") == 0) {
            char data[PATH_MAX];
            snprintf(data, sizeof data, "%s", argv[i + 1]);
            snprintf(marker, sizeof marker, "%s/%s", directory, basename(dirname(data)));
        }
    }
}

static void wait_while_stalled(void) {
    int file = open(marker, O_WRONLY | O_APPEND | O_CLOEXEC);
    if (file < 0) {
        return;
    }
    if (write(file, ".", 1) != 1) {
        perror("cannot record a stalled sync");
    }
    close(file);
    while (access(marker, F_OK) == 0) {
        usleep(POLL_INTERVAL_US);
    }
}

int fsync(int file) {
    wait_while_stalled();
    return libc_fsync(file);
}

int fdatasync(int file) {
    wait_while_stalled();
    return libc_fdatasync(file);
}

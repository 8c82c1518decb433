// On macOS, fsync does not flush the drive's cache, so a power failure can lose acknowledged writes. RocksDB
// uses F_FULLFSYNC instead only if it is compiled with HAVE_FULLFSYNC (env/io_posix.cc), which librocksdb-sys
// does not define and a dependent crate cannot add. All of RocksDB's syncs call fsync there
// (port/port_posix.h), so this function overrides it.

#include <fcntl.h>
#include <unistd.h>

int fsync(int file) { return fcntl(file, F_FULLFSYNC) == -1 ? -1 : 0; }

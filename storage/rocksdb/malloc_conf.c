// The options of jemalloc, which serves the allocations of RocksDB and the node in production builds: use
// transparent huge pages, and keep freed buffers of up to 128 KiB in thread caches. jemalloc reads this
// variable at startup ("TUNING" in jemalloc(3)); other allocators ignore it.
const char *malloc_conf = "thp:always,tcache_max:131072";

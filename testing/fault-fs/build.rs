//! Compiles the shim against the headers of the linked RocksDB, and sets the rpath so that tests find the
//! library.

use std::{env, path::PathBuf};

fn main() {
    println!("cargo:rerun-if-changed=src/shim.cc");
    if let Ok(lib_dir) = env::var("DEP_DYNAMO_ROCKSDB_FOLDER") {
        println!("cargo:rustc-link-arg=-Wl,-rpath,{lib_dir}");
    }
    let sources = env::var_os("DEP_ROCKSDB_CARGO_MANIFEST_DIR")
        .map(|crate_dir| PathBuf::from(crate_dir).join("rocksdb"))
        .expect("librocksdb-sys exports its directory");
    // All flags that affect class layouts must match RocksDB's own build.
    cc::Build::new()
        .cpp(true)
        .file("src/shim.cc")
        .include(&sources)
        .include(sources.join("include"))
        .flag("-std=c++23")
        .flag("-fno-rtti")
        .flag("-include")
        .flag("cstdint")
        .flag("-Wno-unused-parameter")
        .define("NDEBUG", "1")
        .define("OS_LINUX", None)
        .define("ROCKSDB_PLATFORM_POSIX", None)
        .define("ROCKSDB_LIB_IO_POSIX", None)
        .define("HAVE_ALIGNED_NEW", None)
        .define("HAVE_UINT128_EXTENSION", None)
        .compile("dynamo_fault_fs");
}

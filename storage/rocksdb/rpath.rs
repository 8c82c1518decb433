//! The build script of the crates that link RocksDB. Sets the rpath of their binaries and tests, so that they
//! find the prebuilt library.

use std::env;

fn main() {
    // Without this, Cargo would rebuild the crate whenever any file in the package changes, including tests.
    println!("cargo:rerun-if-changed=Cargo.toml");
    if let Ok(library_dir) = env::var("DEP_DYNAMO_ROCKSDB_FOLDER") {
        // The first path is the library's location in the archive of a quick release.
        println!("cargo:rustc-link-arg=-Wl,-rpath,$ORIGIN/../lib:{library_dir}");
    }
}

//! Makes `kvbench` find the RocksDB library, as `rpath.rs` does for `dynamo-node`.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    if let Ok(dir) = std::env::var("DEP_DYNAMO_ROCKSDB_FOLDER") {
        println!("cargo:rustc-link-arg=-Wl,-rpath,{dir}");
    }
}

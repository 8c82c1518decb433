//! Locates the official prebuilt RocksDB library, or completes the one that `librocksdb-sys` compiles.
//! RocksDB is compiled if `ROCKSDB_COMPILE=1`, and in builds outside a checkout, such as
//! `cargo install --git`.
//!
//! `.cargo/config.toml` sets `ROCKSDB_LIB_DIR`, so that `librocksdb-sys` compiles nothing and links the
//! library in the search path (`try_to_find_and_link_lib` in its `build.rs`). This script adds the real
//! directory to that path. The variable is therefore the same in every checkout, and Cargo does not rebuild
//! `librocksdb-sys`.

use std::{
    env,
    error::Error,
    path::{Path, PathBuf},
    process::Command,
};

/// Exit code of `fetch` if there is no prebuilt RocksDB for the target.
const NO_RELEASE: i32 = 3;

fn main() -> Result<(), Box<dyn Error>> {
    for variable in [
        "ROCKSDB_COMPILE",
        "ROCKSDB_LIB_DIR",
        "DYNAMO_CACHE",
        "XDG_CACHE_HOME",
        "HOME",
    ] {
        println!("cargo:rerun-if-env-changed={variable}");
    }
    println!("cargo:rerun-if-changed=fetch");
    println!("cargo:rerun-if-changed=releases.tsv");
    // The directory name of `librocksdb-sys` ends with `+VERSION`.
    let headers = env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?;
    let version = headers.rsplit('+').next().unwrap_or_default();
    // The same decision as in `librocksdb-sys`.
    let is_compiled = env::var_os("ROCKSDB_LIB_DIR").is_none()
        || env::var("ROCKSDB_COMPILE").is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
    if is_compiled {
        link_hardware_crc32c(&Path::new(&headers).join("rocksdb"))?;
    } else {
        link_prebuilt(version)?;
    }
    // `cfg!` would describe the host of this script, not the target.
    let os = env::var("CARGO_CFG_TARGET_OS")?;
    match (os.as_str(), env::var("CARGO_CFG_TARGET_ENV")?.as_str()) {
        ("linux", "gnu") => {
            link_overrides("without_disk", &[])?;
            link_overrides("malloc_conf", &[])
        }
        ("linux", _) => link_overrides("malloc_conf", &[]),
        ("macos", _) => link_overrides("full_fsync", &[]),
        _ => Ok(()),
    }
}

/// Compiles RocksDB's CRC32C with the CPU's instruction, which `librocksdb-sys` enables only for some Rust
/// target features. The linker then has no use for the portable version in that crate's archive.
///
/// On x86-64, the instruction is part of x86-64-v2, the documented minimum. On arm64, RocksDB checks the CPU
/// at run time (`Choose_Extend` in util/crc32c.cc).
fn link_hardware_crc32c(sources: &Path) -> Result<(), Box<dyn Error>> {
    let features = env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    let has = |feature| features.split(',').any(|enabled| enabled == feature);
    let mut build = cc::Build::new();
    match env::var("CARGO_CFG_TARGET_ARCH")?.as_str() {
        "x86_64" if !has("sse4.2") => build.flag("-msse4.2"),
        "aarch64" if env::var("CARGO_CFG_TARGET_OS")? == "linux" && !(has("crc") && has("aes")) => build
            .flag("-march=armv8-a+crc+crypto")
            .define("ROCKSDB_AUXV_GETAUXVAL_PRESENT", None)
            .file(sources.join("util/crc32c_arm64.cc")),
        _ => return Ok(()),
    };
    build
        .cpp(true)
        .std("c++20")
        .flags(["-include", "cstdint"])
        .warnings(false)
        .includes([sources, &sources.join("include")])
        .define("NDEBUG", None)
        .define("ROCKSDB_PLATFORM_POSIX", None)
        .file(sources.join("util/crc32c.cc"));
    link_whole_archive(&mut build, "hardware_crc32c")
}

/// Compiles and links a C file whose symbols override those of a library.
fn link_overrides(name: &str, flags: &[&str]) -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={name}.c");
    // C23, under the name that the compiler of Debian 12 also accepts. Release binaries are built there.
    link_whole_archive(
        cc::Build::new()
            .std("gnu2x")
            .file(format!("{name}.c"))
            .flags(flags),
        name,
    )
}

/// Compiles an archive and links all of it, although no Rust code references its symbols.
fn link_whole_archive(build: &mut cc::Build, name: &str) -> Result<(), Box<dyn Error>> {
    build
        .opt_level(3)
        .cargo_metadata(false)
        .try_compile(&format!("dynamo_{name}"))?;
    println!("cargo:rustc-link-search=native={}", env::var("OUT_DIR")?);
    println!("cargo:rustc-link-lib=static:+whole-archive=dynamo_{name}");
    Ok(())
}

/// Fetches the prebuilt RocksDB library, and sets the link-time and run-time search paths.
fn link_prebuilt(version: &str) -> Result<(), Box<dyn Error>> {
    let target = env::var("TARGET")?;
    let output = Command::new("./fetch").arg(&target).output()?;
    if output.status.code() == Some(NO_RELEASE) {
        return Err(format!("RocksDB has no release for {target}; compile it: ROCKSDB_COMPILE=1").into());
    }
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into());
    }
    let lib_dir = PathBuf::from(String::from_utf8(output.stdout)?.trim_end());
    if !matches_version(&lib_dir, version) {
        let lib_dir = lib_dir.display();
        return Err(format!(
            "{lib_dir} does not match the RocksDB {version} headers; see VERSION in `fetch`"
        )
        .into());
    }

    println!("cargo:rustc-link-search=native={}", lib_dir.display());
    // The build scripts of crates with binaries read this to set their rpath.
    println!("cargo:folder={}", lib_dir.display());
    println!("cargo:rustc-link-arg=-Wl,-rpath,{}", lib_dir.display());
    if env::var("CARGO_CFG_TARGET_ARCH")? == "x86_64" {
        link_overrides("crc32c", &["-msse4.2"])?;
    }
    Ok(())
}

fn matches_version(lib_dir: &Path, version: &str) -> bool {
    let name = lib_dir.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| name.starts_with(&format!("{version}-")))
}

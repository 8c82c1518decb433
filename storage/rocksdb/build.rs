//! Locates the official prebuilt RocksDB library, or lets `librocksdb-sys` compile RocksDB if
//! `ROCKSDB_COMPILE=1`.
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
    for variable in ["ROCKSDB_COMPILE", "DYNAMO_CACHE", "XDG_CACHE_HOME", "HOME"] {
        println!("cargo:rerun-if-env-changed={variable}");
    }
    println!("cargo:rerun-if-changed=fetch");
    println!("cargo:rerun-if-changed=releases.tsv");
    // The directory name of `librocksdb-sys` ends with `+VERSION`.
    let headers = env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?;
    let version = headers.rsplit('+').next().unwrap_or_default();
    // Parse the variable the same way as `librocksdb-sys`.
    let is_compiled =
        env::var("ROCKSDB_COMPILE").is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
    let build = if is_compiled {
        format!("compiled for {}", target_cpu()?)
    } else {
        link_prebuilt(version)?;
        "its own release".to_owned()
    };
    println!("cargo:rustc-env=DYNAMO_ROCKSDB_BUILD={version}, {build}");
    // `cfg!` would describe the host of this script, not the target.
    let os = env::var("CARGO_CFG_TARGET_OS")?;
    match (os.as_str(), env::var("CARGO_CFG_TARGET_ENV")?.as_str()) {
        ("linux", "gnu") => link_overrides("without_disk", &[]),
        ("macos", _) => require_full_fsync(),
        _ => Ok(()),
    }
}

/// Fails unless RocksDB is compiled to sync with `F_FULLFSYNC`. With plain `fsync`, macOS can lose
/// acknowledged writes in a power failure. `.cargo/config.toml` sets the flag, but Cargo reads that file only
/// when it runs inside the checkout.
fn require_full_fsync() -> Result<(), Box<dyn Error>> {
    const FLAG: &str = "-DHAVE_FULLFSYNC";
    let variable = format!("CXXFLAGS_{}", env::var("TARGET")?);
    println!("cargo:rerun-if-env-changed={variable}");
    if env::var(&variable).is_ok_and(|flags| flags.contains(FLAG)) {
        return Ok(());
    }
    Err(format!("RocksDB needs {FLAG} in {variable} for durable writes; run cargo in the checkout").into())
}

/// Compiles and links a C file whose functions override functions that RocksDB calls.
fn link_overrides(name: &str, flags: &[&str]) -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={name}.c");
    cc::Build::new()
        .file(format!("{name}.c"))
        .flags(flags)
        .opt_level(3)
        .cargo_metadata(false)
        .compile(&format!("dynamo_{name}"));
    println!("cargo:rustc-link-search=native={}", env::var("OUT_DIR")?);
    // Link the whole archive, because no Rust code references the overriding functions.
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

/// Returns the oldest CPU that the build targets: the `target-cpu` flag, or else the architecture.
fn target_cpu() -> Result<String, env::VarError> {
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let cpu_flag = flags
        .rsplit('\x1f')
        .find_map(|flag| flag.split_once("target-cpu="));
    cpu_flag.map_or_else(
        || env::var("CARGO_CFG_TARGET_ARCH"),
        |(_, cpu)| Ok(cpu.to_owned()),
    )
}

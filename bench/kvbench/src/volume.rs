//! The simulated network volume: a disk with a fixed latency and unlimited concurrency, whose data does not
//! fit in the page cache.
//!
//! `volume.c` overrides libc's read and sync functions in the node processes through `LD_PRELOAD`, so the
//! node needs no hook and any release can be measured. While the volume is enabled:
//!
//! - A read of a table or blob file with `RWF_NOWAIT` fails, as it does after a page cache miss.
//! - A blocking read of up to 128 KiB from such a file is delayed by the read latency.
//! - A sync takes the sync latency and does not reach the local disk.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use serde::Serialize;

const SOURCE: &str = include_str!("volume.c");

/// The disk of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Volume {
    /// The local disk, with the kernel's page cache
    Local,
    /// A simulated network volume: every read of a table file and every sync is delayed; needs `cc`
    Network,
}

/// The latencies of the simulated network volume.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VolumeLatency {
    pub(crate) read: Duration,
    pub(crate) sync: Duration,
}

/// The compiled library, and the control file that switches its delays on and off.
pub(crate) struct NetworkVolume {
    library: PathBuf,
    control_path: PathBuf,
    control: File,
}

impl NetworkVolume {
    /// Compiles the library into `dir`. The volume is initially disabled.
    pub(crate) fn create(dir: &Path, latency: VolumeLatency) -> Result<Self> {
        let dir = std::path::absolute(dir)?;
        let [source, library, control_path] =
            ["volume.c", "volume.so", "volume.control"].map(|name| dir.join(name));
        // The dynamic linker would split such a path and continue without the library.
        ensure!(
            !library.to_string_lossy().contains([' ', ':']),
            "cannot preload {}: the path contains a space or a colon; use another --dir",
            library.display()
        );
        fs::write(&source, SOURCE).with_context(|| format!("cannot write {}", source.display()))?;
        let output = Command::new("cc")
            .args(["-O2", "-Wall", "-shared", "-fPIC", "-o"])
            .args([&library, &source])
            .arg("-ldl")
            .output()
            .context("cannot run cc: the simulated network volume needs a C compiler")?;
        ensure!(
            output.status.success(),
            "cannot compile the simulated network volume: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        // The layout of `struct control`.
        let fields = [
            0,
            latency.read.as_micros() as u32,
            latency.sync.as_micros() as u32,
        ];
        let control = fs::write(&control_path, fields.map(u32::to_ne_bytes).concat())
            .and_then(|()| File::options().write(true).open(&control_path))
            .with_context(|| format!("cannot write {}", control_path.display()))?;
        Ok(Self {
            library,
            control_path,
            control,
        })
    }

    /// Returns a command prefix that runs a binary on this volume, with the same process id.
    pub(crate) fn command_prefix(&self) -> Vec<String> {
        vec![
            "env".to_owned(),
            format!("LD_PRELOAD={}", self.library.display()),
            format!("KVBENCH_VOLUME={}", self.control_path.display()),
        ]
    }

    /// Switches the delays on or off in all running and future processes on this volume.
    pub(crate) fn set_enabled(&self, is_enabled: bool) -> Result<()> {
        let result = self.control.write_all_at(&u32::from(is_enabled).to_ne_bytes(), 0);
        result.with_context(|| format!("cannot write {}", self.control_path.display()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    /// Long enough that an operation without a delay is faster even on a busy machine.
    const LATENCY: VolumeLatency = VolumeLatency {
        read: Duration::from_millis(500),
        sync: Duration::from_millis(700),
    };

    /// Runs itself in a child process with the library preloaded, where it takes the first branch.
    #[test]
    fn enabled_volume_delays_table_reads_and_syncs_concurrently() {
        if let Some(control_path) = std::env::var_os("KVBENCH_VOLUME") {
            return check_delays(PathBuf::from(control_path));
        }
        let dir = tempfile::tempdir().unwrap();
        let prefix = NetworkVolume::create(dir.path(), LATENCY)
            .unwrap()
            .command_prefix();
        let output = Command::new(&prefix[0])
            .args(&prefix[1..])
            .arg(std::env::current_exe().unwrap())
            .arg("enabled_volume_delays_table_reads_and_syncs_concurrently")
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains("ok. 1 passed"), "{stdout}");
    }

    fn check_delays(control_path: PathBuf) {
        let [table, log] = ["1.sst", "2.log"].map(|name| {
            let path = control_path.with_file_name(name);
            fs::write(&path, "data").unwrap();
            File::open(path).unwrap()
        });
        let volume = NetworkVolume {
            library: PathBuf::new(),
            control: File::options().write(true).open(&control_path).unwrap(),
            control_path,
        };
        let time = |operation: &dyn Fn()| {
            let start_time = Instant::now();
            operation();
            start_time.elapsed()
        };
        let read = |file: &File| {
            let mut buffer = [0; 3];
            file.read_exact_at(&mut buffer, 1).unwrap();
            assert_eq!(&buffer, b"ata");
        };
        assert!(time(&|| read(&table)) < LATENCY.read, "initially disabled");

        volume.set_enabled(true).unwrap();
        assert!(time(&|| read(&table)) >= LATENCY.read);
        assert!(time(&|| read(&log)) < LATENCY.read, "only tables are delayed");
        assert!(time(&|| log.sync_data().unwrap()) >= LATENCY.sync);
        assert!(time(&|| log.sync_all().unwrap()) >= LATENCY.sync);
        let eight_reads = time(&|| {
            std::thread::scope(|scope| {
                for _ in 0..8 {
                    scope.spawn(|| read(&table));
                }
            });
        });
        assert!(eight_reads < 4 * LATENCY.read, "{eight_reads:?}");

        volume.set_enabled(false).unwrap();
        assert!(time(&|| read(&table)) < LATENCY.read);
    }
}

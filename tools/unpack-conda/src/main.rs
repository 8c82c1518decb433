//! `unpack-conda PACKAGE FILE DIRECTORY`: extracts one file of a `.conda` package into a directory.
//! `scripts/tools` uses it where `unzip` or `zstd` is missing, so that `make test` needs neither.
//! micromamba cannot replace it, because unpacking micromamba itself needs `bzip2`.
//!
//! A package is an uncompressed zip file that contains its files as `pkg-*.tar.zst`:
//! <https://docs.conda.io/projects/conda-build/en/stable/resources/package-spec.html>.

use std::{env, fs::File, path::PathBuf};

use anyhow::{Context as _, bail};

fn main() -> anyhow::Result<()> {
    let arguments: Vec<PathBuf> = env::args_os().skip(1).map(PathBuf::from).collect();
    let [package, file, directory] = &arguments[..] else {
        bail!("usage: unpack-conda PACKAGE FILE DIRECTORY");
    };
    let input = File::open(package).with_context(|| format!("cannot open {}", package.display()))?;
    let mut zip = zip::ZipArchive::new(input)?;
    let name = zip.file_names().flatten().find(|name| name.starts_with("pkg-"));
    let name = name.context("the package has no pkg-*.tar.zst")?.into_owned();
    let mut contents = tar::Archive::new(zstd::Decoder::new(zip.by_name(&name)?)?);
    for entry in contents.entries()? {
        let mut entry = entry?;
        if entry.path()? == *file {
            entry.unpack_in(directory)?;
            return Ok(());
        }
    }
    bail!("{} has no file {}", package.display(), file.display())
}

//! Lists and reads the repository's files.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Larger files are not searched.
const BYTES_MAX: u64 = 1 << 20;

pub(crate) fn repo_root() -> PathBuf {
    let manifest_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest_dir.ancestors().nth(2).unwrap().to_owned()
}

/// Returns the path and content of each text file that matches `include`.
pub(crate) fn read_texts(include: impl Fn(&Path) -> bool) -> Vec<(PathBuf, String)> {
    files()
        .into_iter()
        .filter(|path| include(path))
        .filter(|path| fs::metadata(repo_root().join(path)).is_ok_and(|file| file.len() <= BYTES_MAX))
        .filter_map(|path| {
            let text = fs::read_to_string(repo_root().join(&path)).ok()?;
            Some((path, text))
        })
        .collect()
}

/// Returns the repository's tracked and untracked, non-ignored files. Without git, returns all files except
/// hidden ones and build output.
fn files() -> Vec<PathBuf> {
    let args = ["ls-files", "--cached", "--others", "--exclude-standard"];
    let git = Command::new("git").args(args).current_dir(repo_root()).output();
    let mut files: Vec<PathBuf> = match git {
        Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout)
            .lines()
            .map(PathBuf::from)
            .collect(),
        _ => {
            let mut files = Vec::new();
            walk(&repo_root(), &mut files);
            files
        }
    };
    files.sort();
    assert!(files.len() > 50, "only {} files were found", files.len());
    files
}

fn walk(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if name == "target" || name == ".git" {
            continue;
        }
        if path.is_dir() {
            walk(&path, files);
        } else {
            files.push(path.strip_prefix(repo_root()).unwrap().to_owned());
        }
    }
}

pub(crate) fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|actual| actual == extension)
}

pub(crate) fn is_test(path: &Path) -> bool {
    path.components().any(|part| part.as_os_str() == "tests") || path.ends_with("tests.rs")
}

/// Returns the names of the functions defined in `text`.
pub(crate) fn functions(text: &str) -> Vec<String> {
    text.lines()
        .filter_map(|line| {
            let line = line.trim_start();
            let (before, after) = line.split_once("fn ")?;
            let keywords = ["", "pub ", "pub(crate) ", "pub(super) ", "async ", "const "];
            let has_only_keywords = before.split_inclusive(' ').all(|word| keywords.contains(&word));
            let name: String = after
                .chars()
                .take_while(|c| c.is_alphanumeric() || *c == '_')
                .collect();
            (has_only_keywords && !name.is_empty()).then_some(name)
        })
        .collect()
}

#[test]
fn function_definitions_are_recognized() {
    assert_eq!(functions("    pub(crate) async fn a_b(x: u8) {"), ["a_b"]);
    assert!(functions("// calls fn x").is_empty());
}

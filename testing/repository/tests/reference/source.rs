//! Reads Rust source, for definitions that are private to their crates.

use std::{fs, path::Path};

use regex::Regex;

use crate::files::repo_root;

/// Returns the text of a file in the repository, without its test module.
pub(crate) fn read(path: impl AsRef<Path>) -> String {
    let path = repo_root().join(path);
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    text.split("\n#[cfg(test)]\nmod tests {")
        .next()
        .unwrap()
        .to_owned()
}

/// Returns the text of each Rust file under `dir`, without tests, in the order of their paths.
pub(crate) fn read_all(dir: impl AsRef<Path>) -> Vec<String> {
    let entries = fs::read_dir(repo_root().join(dir)).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.file_stem().is_some_and(|stem| stem != "tests"));
    paths.sort();
    let mut texts = Vec::new();
    for path in paths {
        if path.is_dir() {
            texts.extend(read_all(path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            texts.push(read(path));
        }
    }
    texts
}

/// Returns the text between the first `start` and the next `end`.
pub(crate) fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let found = text.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    let (inner, _) =
        found.unwrap_or_else(|| panic!("the source no longer has {start:?} followed by {end:?}"));
    inner
}

/// Returns the `N` capture groups of each match of `pattern`.
pub(crate) fn captures<'a, const N: usize>(pattern: &str, text: &'a str) -> Vec<[&'a str; N]> {
    let regex = Regex::new(pattern).unwrap();
    regex.captures_iter(text).map(|found| found.extract().1).collect()
}

/// Returns true if `text` contains `word`, and not just as a part of a longer identifier or flag.
pub(crate) fn has_word(text: &str, word: &str) -> bool {
    text.split(|c: char| !c.is_alphanumeric() && !"_-:".contains(c))
        .any(|candidate| candidate == word)
}

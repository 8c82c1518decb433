//! Checks the paths, lengths and type names in source files.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use crate::files::{has_extension, is_test, read_texts};

/// Maximum number of lines in a Rust file. A longer file should be split by subject.
const LINES_MAX: usize = 700;

/// Files may refer only to paths in the repository or paths that exist on every machine.
#[test]
fn no_file_references_a_path_outside_the_repository() {
    // The paths are concatenated so that this file does not match itself. The image user's home directory is
    // allowed.
    let known = ["/ho", "me/nonroot"].concat();
    let words = [
        ["..", "/shared"].concat(),
        ["/wo", "rk/main"].concat(),
        ["/wo", "rk/shared"].concat(),
        ["/ho", "me/"].concat(),
        ["/ro", "ot/"].concat(),
        ["/tmp/", "contract"].concat(),
    ];
    let mut violations = Vec::new();
    for (path, text) in read_texts(|_| true) {
        for (number, line) in text.lines().enumerate() {
            let rest = line.replace(&known, "");
            if words.iter().any(|word| rest.contains(word.as_str())) {
                violations.push(format!("{}:{}: {}", path.display(), number + 1, line.trim()));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn no_rust_file_is_too_long() {
    let long: Vec<String> = read_texts(|path| has_extension(path, "rs"))
        .into_iter()
        .filter(|(path, _)| !path.starts_with("proto/src/generated"))
        .map(|(path, text)| (path, text.lines().count()))
        .filter(|(_, lines)| *lines > LINES_MAX)
        .map(|(path, lines)| format!("{} has {lines} lines", path.display()))
        .collect();
    assert!(
        long.is_empty(),
        "at most {LINES_MAX} lines, but {}",
        long.join(", ")
    );
}

/// Searching for the name of one of the node's types must find exactly one definition.
#[test]
fn no_two_types_of_the_node_have_the_same_name() {
    let crates = [
        "node/src",
        "storage/src",
        "core/src",
        "transport/mux/src",
        "transport/tls/src",
    ];
    let in_node = |path: &Path| crates.iter().any(|dir| path.starts_with(dir));
    let mut definitions: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for (path, text) in read_texts(|path| has_extension(path, "rs") && in_node(path) && !is_test(path)) {
        for name in text.lines().filter_map(type_defined_by) {
            definitions.entry(name.to_owned()).or_default().push(path.clone());
        }
    }
    assert!(definitions.contains_key("KeyState"), "no types were found");
    definitions.retain(|_, paths| paths.len() > 1);
    assert!(definitions.is_empty(), "defined more than once: {definitions:#?}");
}

/// Returns the name of the type that a line defines. Ignores indented definitions, which are associated types
/// or belong to a function or to tests.
fn type_defined_by(line: &str) -> Option<&str> {
    let mut words = line
        .split(' ')
        .skip_while(|word| word.starts_with("pub") || word.ends_with(')'));
    let (keyword, rest) = (words.next()?, words.next()?);
    let name = rest.split(|c: char| !c.is_alphanumeric()).next()?;
    ["struct", "enum", "trait", "type"]
        .contains(&keyword)
        .then_some(name)
}

#[test]
fn type_definitions_are_recognized() {
    assert_eq!(type_defined_by("pub(crate) struct Ab<T>(T);"), Some("Ab"));
    assert_eq!(type_defined_by("pub(in crate::a) enum Ab {"), Some("Ab"));
    assert_eq!(type_defined_by("    type Error = Status;"), None);
}

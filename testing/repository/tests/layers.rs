//! Checks that the modules of the node and the operator form one-way layers. There are no exceptions.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::files::repo_root;

/// A module path from the crate root.
type ModulePath = Vec<String>;

#[test]
fn node_modules_import_only_from_lower_layers() {
    let utilities =
        "limit config failure deadline messages faults telemetry security net memory host process throttle";
    let layers = "cluster replica gossip coordinator maintenance watch api server";
    assert_layers("node/src", &[], &format!("{utilities} {layers}"));
    assert_layers(
        "node/src",
        &["api"],
        "Api admin request grpc ui http health replica faults",
    );
}

#[test]
fn operator_modules_import_only_from_lower_layers() {
    assert_layers("operator/src", &[], "crd ring admin telemetry controller run");
    let shared =
        "names message model k8s survey cache context layout restore_state certificates pod_template jobs";
    let stages = "observe validate ring_change capacity topology disruption budget build plan apply status restore pause";
    assert_layers(
        "operator/src",
        &["controller"],
        &format!("{shared} {stages} reconcile backup buckets"),
    );
}

/// Asserts that the code in each child of the module `parent` refers only to children that come before it in
/// `layers`. An item of `parent` itself may be used only if `layers` lists it.
fn assert_layers(source_dir: &str, parent: &[&str], layers: &str) {
    let layers: Vec<&str> = layers.split_whitespace().collect();
    let child_of = |path: &[String]| {
        let (prefix, rest) = path.split_at_checked(parent.len())?;
        rest.first().filter(|_| prefix == parent).cloned()
    };
    let source_dir = repo_root().join(source_dir);
    let (mut violations, mut allowed) = (BTreeSet::new(), 0);
    for file in source_files(&source_dir) {
        let module = module_of(file.strip_prefix(&source_dir).unwrap());
        let Some(importer) = child_of(&module).filter(|child| child != "main") else {
            continue;
        };
        let level = layers.iter().position(|layer| *layer == importer);
        assert!(level.is_some(), "assign the module {importer} to a layer");
        let tokens = fs::read_to_string(&file).unwrap().parse().unwrap();
        for path in referenced_paths(tokens, &module) {
            match child_of(&path) {
                Some(child) if layers[..=level.unwrap()].contains(&child.as_str()) => allowed += 1,
                Some(_) => drop(violations.insert(format!("{} uses {}", module.join("::"), path.join("::")))),
                None => {}
            }
        }
    }
    assert!(
        violations.is_empty(),
        "imports from a higher layer: {violations:#?}"
    );
    assert!(allowed > 0, "no imports were found");
}

/// Returns the Rust files in a directory tree, except for tests.
fn source_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.file_stem().unwrap() == "tests" {
            continue;
        }
        if path.is_dir() {
            files.extend(source_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

fn module_of(file: &Path) -> ModulePath {
    let file = file.with_extension("");
    let segments = file.iter().map(|segment| segment.to_str().unwrap().to_owned());
    segments
        .filter(|segment| segment != "mod" && segment != "lib")
        .collect()
}

/// Returns the absolute form of every path that starts with `crate` or `super`, in imports, code and macro
/// calls. Skips inline modules named `tests`.
fn referenced_paths(tokens: TokenStream, module: &[String]) -> Vec<ModulePath> {
    let tokens: Vec<TokenTree> = tokens.into_iter().collect();
    let mut paths = Vec::new();
    let mut rest = tokens.as_slice();
    while let [first, tail @ ..] = rest {
        rest = match (first, tail) {
            (TokenTree::Ident(keyword), [TokenTree::Ident(name), TokenTree::Group(body), tail @ ..])
                if keyword == "mod" =>
            {
                if name != "tests" {
                    paths.extend(referenced_paths(
                        body.stream(),
                        &[module, &[name.to_string()]].concat(),
                    ));
                }
                tail
            }
            (TokenTree::Ident(start), _)
                if (start == "crate" || start == "super") && after_separator(tail).is_some() =>
            {
                parse_path(rest, module.to_vec(), &mut paths)
            }
            (TokenTree::Group(group), _) => {
                paths.extend(referenced_paths(group.stream(), module));
                tail
            }
            _ => tail,
        };
    }
    paths
}

/// Parses the path or `use` tree at the start of `tokens`, relative to `prefix`. Returns the remaining
/// tokens.
fn parse_path<'a>(
    tokens: &'a [TokenTree],
    mut prefix: ModulePath,
    paths: &mut Vec<ModulePath>,
) -> &'a [TokenTree] {
    let [first, tail @ ..] = tokens else { return tokens };
    match first {
        TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => {
            let items: Vec<TokenTree> = group.stream().into_iter().collect();
            for item in items.split(|token| token.to_string() == ",") {
                parse_path(item, prefix.clone(), paths);
            }
            return tail;
        }
        TokenTree::Ident(name) if name == "crate" => prefix.clear(),
        TokenTree::Ident(name) if name == "super" => drop(prefix.pop()),
        TokenTree::Ident(name) if name == "self" => {}
        segment => prefix.push(segment.to_string()),
    }
    if let Some(tail) = after_separator(tail) {
        return parse_path(tail, prefix, paths);
    }
    paths.push(prefix);
    tail
}

/// Returns the tokens after a leading `::`.
fn after_separator(tokens: &[TokenTree]) -> Option<&[TokenTree]> {
    let (separator, tail) = tokens.split_at_checked(2)?;
    separator
        .iter()
        .all(|token| token.to_string() == ":")
        .then_some(tail)
}

#[test]
fn paths_are_resolved_in_imports_code_and_macros() {
    let source = r#"
        use crate::{a::{self, B as C}, d};
        use super::super::e::*;
        /// [`crate::in_comment`]
        pub(crate) fn f() { log!("crate::in_string", super::g()); }
        mod inner { use super::h; }
        mod tests { use crate::in_test; }
    "#;
    let paths = referenced_paths(source.parse().unwrap(), &module_of(Path::new("x/y/mod.rs")));
    let paths: Vec<String> = paths.iter().map(|path| path.join("::")).collect();
    assert_eq!(paths, ["a", "a::B", "d", "e::*", "x::g", "x::y::h"]);
}

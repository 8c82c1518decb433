//! Checks the links, line lengths and test names in Markdown files.

use std::{collections::BTreeSet, fs, path::Path};

use crate::files::{functions, has_extension, read_texts, repo_root};

/// Maximum line length in Markdown files, except for tables, links and code.
const DOCUMENT_LINE_MAX: usize = 110;

#[test]
fn relative_links_in_docs_resolve() {
    let mut broken = Vec::new();
    let mut links = 0;
    for (path, text) in read_texts(|path| has_extension(path, "md")) {
        let dir = path.parent().unwrap();
        for target in link_targets(&text) {
            if target.contains("://") || target.starts_with("mailto:") {
                continue;
            }
            links += 1;
            let (file, anchor) = target.split_once('#').unwrap_or((&target, ""));
            let to = if file.is_empty() {
                path.clone()
            } else {
                dir.join(file)
            };
            if !repo_root().join(&to).exists() {
                broken.push(format!("{}: {target}", path.display()));
            } else if !anchor.is_empty() && !anchors(&repo_root().join(&to)).contains(anchor) {
                broken.push(format!("{}: no heading for {target}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
    assert!(links > 0, "no link was found");
}

/// Tables, links, code and generated pages may be longer.
#[test]
fn doc_lines_are_within_length_limit() {
    let mut long = Vec::new();
    for (path, text) in read_texts(|path| has_extension(path, "md") && !path.starts_with("docs/reference")) {
        let mut code = false;
        for (number, line) in text.lines().enumerate() {
            code ^= line.trim_start().starts_with("```");
            let exempt = code || line.starts_with('|') || line.contains("](") || line.contains("://");
            if !exempt && line.chars().count() > DOCUMENT_LINE_MAX {
                long.push(format!("{}:{}", path.display(), number + 1));
            }
        }
    }
    assert!(
        long.is_empty(),
        "lines of more than {DOCUMENT_LINE_MAX} characters: {long:#?}"
    );
}

#[test]
fn tests_referenced_in_guarantees_doc_exist() {
    let guarantees = ["docs/guarantee-tests.md", "docs/retries.md"]
        .map(|page| fs::read_to_string(repo_root().join(page)).expect(page))
        .concat();
    let functions: BTreeSet<String> = read_texts(|path| has_extension(path, "rs"))
        .into_iter()
        .flat_map(|(_, text)| functions(&text))
        .collect();
    // Field names are shorter than test names, and metric names have a prefix.
    let is_test_name = |word: &String| {
        looks_like_a_test(word) && word.matches('_').count() >= 4 && !word.starts_with("dynamo_")
    };
    let referenced: Vec<String> = guarantees
        .lines()
        .flat_map(backticked)
        .filter(is_test_name)
        .collect();
    let missing: Vec<&String> = referenced
        .iter()
        .filter(|name| !functions.contains(*name))
        .collect();
    assert!(
        !referenced.is_empty() && missing.is_empty(),
        "there are no tests {missing:?}"
    );
}

/// Returns the targets of `[text](target)` links outside code.
fn link_targets(text: &str) -> Vec<String> {
    let mut targets = Vec::new();
    let mut code = false;
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            code = !code;
        }
        if code {
            continue;
        }
        let plain: String = line.split('`').step_by(2).collect::<Vec<_>>().join("`");
        targets.extend(
            plain
                .split("](")
                .skip(1)
                .filter_map(|rest| rest.split(')').next())
                .map(|target| target.split_whitespace().next().unwrap_or_default().to_owned()),
        );
    }
    targets
}

/// Returns the headings' anchors: lower case, with words joined by dashes and other punctuation removed.
fn anchors(path: &Path) -> BTreeSet<String> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let headings = text.lines().filter(|line| line.starts_with('#'));
    headings
        .map(|line| {
            line.trim_start_matches('#')
                .trim()
                .to_lowercase()
                .chars()
                .filter_map(|c| match c {
                    ' ' => Some('-'),
                    c if c.is_alphanumeric() || c == '-' || c == '_' => Some(c),
                    _ => None,
                })
                .collect()
        })
        .collect()
}

fn backticked(line: &str) -> Vec<String> {
    line.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Returns true if `word` looks like a function name rather than a file, a command or a type.
fn looks_like_a_test(word: &str) -> bool {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_' || c == ':';
    word.contains('_') && word.chars().all(plain)
}

#[test]
fn links_and_test_names_are_recognized() {
    assert_eq!(
        link_targets("[a](b.md) `[no](x)` and [c](d.md#e \"t\")\n```\n[f](g)\n```\n"),
        ["b.md", "d.md#e"]
    );
    assert_eq!(backticked("| `a_b`, `c::d_e` |"), ["a_b", "c::d_e"]);
    assert!(looks_like_a_test("c::d_e") && !looks_like_a_test("e2e/kind_up") && !looks_like_a_test("KEY_A"));
}

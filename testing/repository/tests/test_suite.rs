//! Checks that every test runs, that every mutant has a test, and that tests wait for conditions.

use std::{collections::BTreeSet, fs, path::Path};

use crate::{
    cargo,
    files::{functions, has_extension, is_test, read_texts, repo_root},
};

/// Maximum distance, in lines, between a `sleep` and the comment that justifies it.
const REASON_LINES_MAX: usize = 2;

/// The mutation tests run rarely, so this test reports a lost mutant or a renamed test early.
#[test]
fn every_mutant_has_a_test_and_every_mutation_test_a_mutant() {
    let sources = read_texts(|path| has_extension(path, "rs"));
    let marker = ["mutant", "!("].concat();
    let in_code: BTreeSet<&str> = sources
        .iter()
        .filter(|(path, _)| !path.ends_with("core/src/mutants.rs"))
        .flat_map(|(_, text)| text.split(&marker).skip(1))
        .filter_map(|rest| rest.split('"').nth(1))
        .collect();

    let simulated = fs::read_to_string(repo_root().join("testing/sim/tests/mutants/main.rs")).unwrap();
    let (_, simulated) = simulated.split_once("\nmutants! {").unwrap();
    let mut tested: BTreeSet<&str> = simulated
        .lines()
        .filter_map(|line| Some(line.trim().split_once(": ")?.0))
        .collect();
    let defined: BTreeSet<String> = sources.iter().flat_map(|(_, text)| functions(text)).collect();
    let others = fs::read_to_string(repo_root().join("testing/mutants.txt")).unwrap();
    for row in others.lines().filter(|line| line.starts_with(char::is_uppercase)) {
        let test = row.rsplit(':').next().unwrap();
        assert!(defined.contains(test), "testing/mutants.txt: no test {test}");
        tested.extend(row.split(' ').next());
    }
    assert!(in_code.contains("AckBeforeSync"), "no mutants were found");
    let unmatched: Vec<_> = in_code.symmetric_difference(&tested).collect();
    assert!(
        unmatched.is_empty(),
        "only in the code or only in a test: {unmatched:?}"
    );
}

/// An ignored test looks like a passed one. Tests that need external infrastructure belong in a target that
/// runs only when named.
#[test]
fn no_test_is_ignored() {
    let ignore = ["#[ign", "ore"].concat();
    let violations = lines_with(
        |line| line.trim_start().starts_with(&ignore),
        |path| has_extension(path, "rs"),
    );
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// The manifests disable test executables and doctests that would be empty, and some disable the discovery of
/// integration tests. A test that is added there would never run.
#[test]
fn no_manifest_hides_a_test() {
    let sources = read_texts(|path| has_extension(path, "rs"));
    let mut hidden = Vec::new();
    for package in cargo::packages() {
        let dir = repo_root().join(package.dir());
        let targets = |kind: &str| -> Vec<_> {
            package
                .targets
                .iter()
                .filter(|target| target.kind == [kind])
                .collect()
        };
        let (libraries, binaries, tests) = (targets("lib"), targets("bin"), targets("test"));
        let test_root = fs::read_to_string(dir.join("tests/main.rs")).unwrap_or_default();
        let package_contains = |needle: &str| {
            sources
                .iter()
                .any(|(path, text)| path.starts_with(package.dir()) && text.contains(needle))
        };
        for (path, text) in &sources {
            let Ok(file) = path.strip_prefix(package.dir()) else {
                continue;
            };
            let is_hidden = if let Ok(file) = file.strip_prefix("tests") {
                let entry = dir.join("tests").join(file.iter().next().unwrap());
                let module = entry.file_stem().unwrap().to_str().unwrap();
                !test_root.contains(&format!("mod {module};"))
                    && !tests.iter().any(|test| test.src_path.starts_with(&entry))
                    && !package_contains(&format!("#[path = \"../{module}/"))
            } else {
                let lines = || text.lines().map(str::trim_start);
                let has_test = lines().any(|line| line.starts_with("#[") && line.contains("test]"))
                    || text.contains("#[cfg(test)]");
                let comments =
                    lines().filter_map(|line| line.strip_prefix("///").or(line.strip_prefix("//!")));
                let fences = comments.filter_map(|line| line.trim_start().strip_prefix("```"));
                let has_doctest = fences.step_by(2).any(|language| language != "text");
                let binary = binaries.iter().find(|binary| binary.src_path == dir.join(file));
                (has_test && libraries.iter().chain(binary).any(|target| !target.test))
                    || (has_doctest && libraries.iter().any(|library| !library.doctest))
            };
            if is_hidden {
                hidden.push(path);
            }
        }
    }
    assert!(
        hidden.is_empty(),
        "enable these tests in Cargo.toml or tests/main.rs: {hidden:#?}"
    );
}

/// A test that sleeps instead of waiting for a condition is slow or flaky; `dynamo-test-support` has the wait
/// helpers. Sleeping is allowed in polling functions and in tests with paused or simulated time. Any other
/// sleep, such as a random pause, needs a comment just above it that gives the reason.
#[test]
fn tests_wait_for_conditions() {
    let mut violations = Vec::new();
    for (path, text) in read_texts(|path| has_extension(path, "rs") && is_test(path)) {
        let paused = text.contains("start_paused")
            || text.contains("time::pause()")
            || path.starts_with("testing/sim/tests/requests");
        let mut function = String::new();
        let mut commented = 0;
        for (number, line) in text.lines().enumerate() {
            if let Some(name) = functions(line).pop() {
                function = name;
            }
            if line.trim_start().starts_with("// ") {
                commented = number;
                continue;
            }
            let explained = commented > 0 && number - commented <= REASON_LINES_MAX;
            let sleeps = line.contains("sleep(") && !explained;
            if sleeps && !paused && !is_wait_helper(&function) {
                violations.push(format!("{}:{} in {function}", path.display(), number + 1));
            }
        }
    }
    assert!(
        violations.is_empty(),
        "sleeps outside of wait helpers:\n{}",
        violations.join("\n")
    );
}

/// Recognizes polling helpers by name.
fn is_wait_helper(function: &str) -> bool {
    ["until", "eventually", "wait", "hold", "poll"]
        .iter()
        .any(|word| function.split('_').any(|part| part.starts_with(word)))
}

fn lines_with(is_violation: impl Fn(&str) -> bool, include: impl Fn(&Path) -> bool) -> Vec<String> {
    let mut violations = Vec::new();
    for (path, text) in read_texts(include) {
        let lines = text.lines().enumerate().filter(|(_, line)| is_violation(line));
        violations.extend(lines.map(|(number, line)| format!("{}:{}: {line}", path.display(), number + 1)));
    }
    violations
}

#[test]
fn wait_helpers_are_recognized() {
    assert!(is_wait_helper("wait_until") && is_wait_helper("eventually") && !is_wait_helper("restart"));
}

//! Repository checks that the compiler and lints cannot make. They need no cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Maximum number of lines in a Rust file. A longer file should be split by subject.
const LINES_MAX: usize = 700;
/// Maximum distance, in lines, between a `sleep` and the comment that justifies it.
const REASON_LINES_MAX: usize = 2;
/// Maximum line length in Markdown files, except for tables, links and code.
const DOCUMENT_LINE_MAX: usize = 110;
/// Larger files are not searched.
const BYTES_MAX: u64 = 1 << 20;

/// Keeps the core pure by denying it any dependency with a runtime, network, disk, clock or random number
/// generator.
#[test]
fn core_has_no_io_dependencies() {
    let allowed = ["bytes", "crc32c", "prost", "sha2", "thiserror", "xxhash-rust"];
    let actual = dependencies("core", "dependencies");
    let unexpected: Vec<&String> = actual
        .iter()
        .filter(|name| !allowed.contains(&name.as_str()))
        .collect();
    assert!(unexpected.is_empty(), "core depends on {unexpected:?}");
    assert!(
        actual.contains("thiserror"),
        "the manifest was not understood: {actual:?}"
    );
}

/// Every application that uses the client has to compile all of the client's dependencies.
#[test]
fn the_client_needs_no_code_generator_and_no_web_server() {
    let tree = Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--package=dynamo-client", "--edges=no-dev"])
        .args(["--prefix=none", "--format={p} {f}"])
        .current_dir(root())
        .output()
        .unwrap();
    let problem = String::from_utf8_lossy(&tree.stderr);
    let tree = String::from_utf8_lossy(&tree.stdout);
    assert!(tree.contains("\ntonic v"), "cargo tree names no tonic: {problem}");
    // Crate names and feature names.
    let unwanted = ["axum", "prost-build", "protox", "router", "server", "tonic-build"];
    let violations: BTreeSet<&str> = tree
        .lines()
        .filter(|line| line.split([' ', ',']).any(|word| unwanted.contains(&word)))
        .collect();
    assert!(violations.is_empty(), "dynamo-client depends on {violations:#?}");
}

#[test]
fn crates_depend_on_each_other_in_one_direction() {
    // The workspace crates that each crate may depend on, without their `dynamo-` prefix: its directory, its
    // dependencies, and its additional dev-dependencies.
    let allowed = [
        ("backup", "core proto", ""),
        (
            "cli",
            "backup client core proto tls",
            "mux local test-cluster test-support",
        ),
        ("clients/conformance/rust", "client", "test-cluster test-support"),
        ("clients/rust", "core mux proto tls", "test-support"),
        ("clock", "", ""),
        ("core", "", "history"),
        ("daemon", "", ""),
        (
            "e2e",
            "client core history operator proto",
            "local test-cluster test-support",
        ),
        (
            "node",
            "clock core daemon mux proto storage tls",
            "client history local node test-cluster test-support",
        ),
        (
            "operator",
            "core daemon proto tls",
            "history operator-sim test-support",
        ),
        ("proto", "", ""),
        ("proto/generate", "", ""),
        ("storage", "clock core", "fault-fs history test-support"),
        ("storage/rocksdb", "", ""),
        (
            "testing/cluster",
            "client history local proto test-support tls",
            "",
        ),
        ("testing/fault-fs", "", ""),
        ("testing/history", "", ""),
        ("testing/operator-sim", "core operator proto tls", ""),
        ("testing/seeded", "", ""),
        (
            "testing/sim",
            "backup core mux node proto seeded storage",
            "history",
        ),
        ("testing/support", "", ""),
        ("bench/kvbench", "client core local proto", ""),
        (
            "tools/local",
            "core proto tls",
            "client history test-cluster test-support",
        ),
        ("tools/unpack-conda", "", ""),
        ("transport/mux", "proto", ""),
        ("transport/tls", "", ""),
    ];
    let known: BTreeSet<String> = allowed.iter().map(|(dir, ..)| (*dir).to_owned()).collect();
    assert_eq!(
        members(),
        known,
        "a crate without a rule here, or a rule without its crate"
    );
    for (dir, always, in_tests) in allowed {
        for section in ["dependencies", "dev-dependencies", "build-dependencies"] {
            for name in dependencies(dir, section) {
                let Some(short_name) = name.strip_prefix("dynamo-") else {
                    continue;
                };
                let is_in = |list: &str| list.split(' ').any(|listed| listed == short_name);
                let is_allowed = is_in(always) || (section == "dev-dependencies" && is_in(in_tests));
                assert!(is_allowed, "{dir} depends on {name} in [{section}]");
            }
        }
    }
}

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
            if !root().join(&to).exists() {
                broken.push(format!("{}: {target}", path.display()));
            } else if !anchor.is_empty() && !anchors(&root().join(&to)).contains(anchor) {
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
        .map(|page| fs::read_to_string(root().join(page)).expect(page))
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

    let simulated = fs::read_to_string(root().join("testing/sim/tests/mutants/main.rs")).unwrap();
    let (_, simulated) = simulated.split_once("\nmutants! {").unwrap();
    let mut tested: BTreeSet<&str> = simulated
        .lines()
        .filter_map(|line| Some(line.trim().split_once(": ")?.0))
        .collect();
    let defined: BTreeSet<String> = sources.iter().flat_map(|(_, text)| functions(text)).collect();
    let others = fs::read_to_string(root().join("testing/mutants.txt")).unwrap();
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
    for dir in members() {
        let manifest = manifest(&format!("{dir}/Cargo.toml")).join("\n");
        let is_disabled = |target: &str, setting: &str| {
            let mut tables = manifest.split("\n[").filter(|table| table.contains(target));
            tables.any(|table| table.lines().any(|line| line == format!("{setting} = false")))
        };
        let test_root = fs::read_to_string(root().join(&dir).join("tests/main.rs")).unwrap_or_default();
        for (path, text) in &sources {
            let Ok(file) = path.strip_prefix(&dir) else {
                continue;
            };
            let is_hidden = if let Ok(file) = file.strip_prefix("tests") {
                let module = file
                    .iter()
                    .next()
                    .unwrap()
                    .to_str()
                    .unwrap()
                    .trim_end_matches(".rs");
                is_disabled("package]", "autotests")
                    && !test_root.contains(&format!("mod {module};"))
                    && !manifest.contains(&format!("\"tests/{module}"))
            } else {
                let lines = || text.lines().map(str::trim_start);
                let has_test = lines().any(|line| line.starts_with("#[") && line.contains("test]"))
                    || text.contains("#[cfg(test)]");
                let comments =
                    lines().filter_map(|line| line.strip_prefix("///").or(line.strip_prefix("//!")));
                let fences = comments.filter_map(|line| line.trim_start().strip_prefix("```"));
                let has_doctest = fences.step_by(2).any(|language| language != "text");
                let binary = format!("path = \"{}\"", file.display());
                (has_test && (is_disabled("lib]", "test") || is_disabled(&binary, "test")))
                    || (has_doctest && is_disabled("lib]", "doctest"))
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

fn is_test(path: &Path) -> bool {
    path.components().any(|part| part.as_os_str() == "tests") || path.ends_with("tests.rs")
}

/// Recognizes polling helpers by name.
fn is_wait_helper(function: &str) -> bool {
    ["until", "eventually", "wait", "hold", "poll"]
        .iter()
        .any(|word| function.split('_').any(|part| part.starts_with(word)))
}

// --- Helpers

fn root() -> PathBuf {
    dynamo_e2e::cluster::repo_root()
}

/// Returns the repository's tracked and untracked, non-ignored files. Without git, returns all files except
/// hidden ones and build output.
fn files() -> Vec<PathBuf> {
    let args = ["ls-files", "--cached", "--others", "--exclude-standard"];
    let git = Command::new("git").args(args).current_dir(root()).output();
    let mut files: Vec<PathBuf> = match git {
        Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout)
            .lines()
            .map(PathBuf::from)
            .collect(),
        _ => {
            let mut files = Vec::new();
            walk(&root(), &mut files);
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
            files.push(path.strip_prefix(root()).unwrap().to_owned());
        }
    }
}

/// Returns the path and content of each text file that matches `wanted`.
fn read_texts(include: impl Fn(&Path) -> bool) -> Vec<(PathBuf, String)> {
    files()
        .into_iter()
        .filter(|path| include(path))
        .filter(|path| fs::metadata(root().join(path)).is_ok_and(|file| file.len() <= BYTES_MAX))
        .filter_map(|path| {
            let text = fs::read_to_string(root().join(&path)).ok()?;
            Some((path, text))
        })
        .collect()
}

fn lines_with(is_violation: impl Fn(&str) -> bool, include: impl Fn(&Path) -> bool) -> Vec<String> {
    let mut violations = Vec::new();
    for (path, text) in read_texts(include) {
        let lines = text.lines().enumerate().filter(|(_, line)| is_violation(line));
        violations.extend(lines.map(|(number, line)| format!("{}:{}: {line}", path.display(), number + 1)));
    }
    violations
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|actual| actual == extension)
}

fn manifest(path: &str) -> Vec<String> {
    let text = fs::read_to_string(root().join(path)).unwrap();
    text.lines().map(str::to_owned).collect()
}

/// Returns the directories of the workspace's crates.
fn members() -> BTreeSet<String> {
    manifest("Cargo.toml")
        .iter()
        .skip_while(|line| !line.starts_with("members"))
        .skip(1)
        .take_while(|line| !line.starts_with(']'))
        .map(|line| line.trim().trim_matches(['"', ',']).to_owned())
        .collect()
}

/// Returns the dependency names in a section of a crate's manifest, including target-specific sections.
fn dependencies(dir: &str, section: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut in_section = false;
    for line in manifest(&format!("{dir}/Cargo.toml")) {
        if let Some(header) = line
            .strip_prefix('[')
            .and_then(|rest| rest.trim_end().strip_suffix(']'))
        {
            // A [dependencies.name] header declares a dependency by itself.
            let (parent, child) = header.rsplit_once('.').unwrap_or(("", header));
            in_section = child == section;
            if parent == section || parent.ends_with(&format!(".{section}")) {
                names.insert(child.to_owned());
            }
        } else if in_section && !line.starts_with('#') {
            let name: String = line
                .chars()
                .take_while(|c| c.is_ascii_alphanumeric() || "-_".contains(*c))
                .collect();
            if !name.is_empty() {
                names.insert(name);
            }
        }
    }
    names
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

/// Returns the names of the functions defined in `text`.
fn functions(text: &str) -> Vec<String> {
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

/// Returns the name of the type that a line defines. Ignores indented definitions, which are associated types
/// or belong to a function or to tests.
fn type_defined_by(line: &str) -> Option<&str> {
    let mut words = line.split(' ').skip_while(|word| word.starts_with("pub"));
    let (keyword, rest) = (words.next()?, words.next()?);
    let name = rest.split(|c: char| !c.is_alphanumeric()).next()?;
    ["struct", "enum", "trait", "type"]
        .contains(&keyword)
        .then_some(name)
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
fn tidy_helpers_parse_sample_input() {
    assert_eq!(
        link_targets("[a](b.md) `[no](x)` and [c](d.md#e \"t\")\n```\n[f](g)\n```\n"),
        ["b.md", "d.md#e"]
    );
    assert_eq!(functions("    pub(crate) async fn a_b(x: u8) {"), ["a_b"]);
    assert!(functions("// calls fn x").is_empty());
    assert_eq!(type_defined_by("pub(crate) struct Ab<T>(T);"), Some("Ab"));
    assert_eq!(type_defined_by("    type Error = Status;"), None);
    assert_eq!(backticked("| `a_b`, `c::d_e` |"), ["a_b", "c::d_e"]);
    assert!(looks_like_a_test("c::d_e") && !looks_like_a_test("e2e/kind_up") && !looks_like_a_test("KEY_A"));
    assert!(is_wait_helper("wait_until") && is_wait_helper("eventually") && !is_wait_helper("restart"));
}

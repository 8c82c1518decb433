//! The command-line pages, generated from the `--help` output of the binaries.

use std::{process::Command, sync::LazyLock};

use dynamo_test_cluster::binary;
use regex::Regex;

use super::{
    markdown::{Page, code, code_list, escape, heading_link},
    source,
};

#[test]
fn dynamoctl_page_is_current() {
    check_page("dynamoctl", "cli/src/cli");
}

#[test]
fn dynamo_operator_page_is_current() {
    check_page("dynamo-operator", "operator/src");
}

#[test]
fn dynamo_local_page_is_current() {
    check_page("dynamo-local", "tools/local/src/cli.rs");
}

/// The node's flags have no generated page, because each is documented with its setting.
#[test]
fn configuration_page_has_every_node_flag() {
    let page = source::read("docs/configuration.md");
    let options = Help::of(&["dynamo-node"]).options;
    let flags = options.iter().flat_map(|option| option.name.split([' ', ',']));
    let flags: Vec<&str> = flags.filter(|word| word.starts_with("--")).collect();
    assert!(flags.contains(&"--data-dir"), "no flags were found");
    let missing: Vec<_> = flags
        .iter()
        .filter(|flag| !source::has_word(&page, flag))
        .collect();
    assert!(missing.is_empty(), "add {missing:?} to docs/configuration.md");
}

fn check_page(binary: &str, source: &str) {
    let mut page = Page::new(binary, source);
    push_command(&mut page, &[binary], &[]);
    page.check(binary);
}

/// Appends a command and, recursively, its subcommands. Omits the options in `global`.
fn push_command(page: &mut Page, path: &[&str], global: &[Entry]) {
    let mut help = Help::of(path);
    // The glossary lists the aliases.
    help.commands.retain(|entry| !entry.text.starts_with("Alias of "));
    let is_root = path.len() == 1;
    if !is_root {
        page.push(format!("{} {}", "#".repeat(path.len()), path.join(" ")));
    }
    for paragraph in &help.about {
        page.push(sentence(paragraph));
    }
    page.push_code("text", &help.usage);

    let subpath = |name| [path, &[name]].concat();
    let commands = help.commands.iter().map(|command| {
        let link = heading_link(&code(&command.name), &subpath(&command.name).join(" "));
        [link, prose(&command.text)]
    });
    page.push_table(["command", "description"], &commands.collect::<Vec<_>>());

    if is_root && !help.commands.is_empty() && !help.options.is_empty() {
        page.push("Every command accepts these options, and `--help`:");
    }
    let options = help.options.iter().filter(|option| !global.contains(option));
    let rows: Vec<_> = help.arguments.iter().chain(options).map(Entry::row).collect();
    page.push_table(["argument", "default", "description"], &rows);

    for block in &help.epilogue {
        match block.split_once(":\n  ") {
            Some((title, lines)) => {
                page.push(format!("{title}:"));
                let language = if title == "Examples" { "sh" } else { "text" };
                page.push_code(language, &lines.replace("\n  ", "\n"));
            }
            None => page.push(prose(block)),
        }
    }
    for command in &help.commands {
        let global = if is_root { &help.options } else { global };
        push_command(page, &subpath(&command.name), global);
    }
}

/// The help text of one command, without the entries that clap adds for help and version.
#[derive(Default)]
struct Help {
    about: Vec<String>,
    usage: String,
    commands: Vec<Entry>,
    arguments: Vec<Entry>,
    options: Vec<Entry>,
    /// The paragraphs and titled blocks, such as examples, that follow the options.
    epilogue: Vec<String>,
}

impl Help {
    /// Runs `--help` for a binary and its subcommands.
    fn of(path: &[&str]) -> Self {
        let output = Command::new(binary(path[0]))
            .args(&path[1..])
            .arg("--help")
            // The help shows the values of environment variables, and wraps at the terminal's width.
            .env_clear()
            .env("COLUMNS", "100000")
            .output()
            .unwrap();
        assert!(output.status.success(), "{path:?}: {output:?}");
        // Image tags would otherwise change the pages in every release.
        let tag = concat!(":", env!("CARGO_PKG_VERSION"));
        Self::parse(&String::from_utf8(output.stdout).unwrap().replace(tag, ":VERSION"))
    }

    fn parse(text: &str) -> Self {
        // A block starts with an unindented line after an empty line.
        let mut blocks: Vec<String> = Vec::new();
        for part in text.trim_end().split("\n\n") {
            match blocks.last_mut() {
                Some(block) if part.starts_with(' ') => *block = format!("{block}\n\n{part}"),
                _ => blocks.push(part.to_owned()),
            }
        }
        let mut help = Self::default();
        for block in blocks {
            if let Some(usage) = block.strip_prefix("Usage: ") {
                usage.clone_into(&mut help.usage);
            } else if help.usage.is_empty() {
                help.about.push(block);
            } else {
                match block.split_once(":\n") {
                    Some(("Commands", lines)) => help.commands = Entry::parse_all(lines),
                    Some(("Arguments", lines)) => help.arguments = Entry::parse_all(lines),
                    Some(("Options", lines)) => help.options = Entry::parse_all(lines),
                    // The page lists them once, with the binary's own options.
                    Some(("Global options", _)) => {}
                    _ => help.epilogue.push(block),
                }
            }
        }
        help
    }
}

/// A subcommand, a positional argument or an option.
#[derive(PartialEq)]
struct Entry {
    /// The name with its value, such as `-b, --bucket <BUCKET>`.
    name: String,
    text: String,
    /// The possible values that have a description, as `value: description`.
    values: Vec<String>,
}

impl Entry {
    /// Indentation of a description that clap puts below its entry's name.
    const TEXT_INDENT: &str = "          ";

    fn parse_all(lines: &str) -> Vec<Self> {
        let mut entries: Vec<Self> = Vec::new();
        // The title of a group of commands is indented by only one space.
        for line in lines
            .lines()
            .filter(|line| line.starts_with("  ") && !line.trim().is_empty())
        {
            let trimmed = line.trim();
            if !line.starts_with(Self::TEXT_INDENT) {
                let (name, text) = trimmed.split_once("  ").unwrap_or((trimmed, ""));
                entries.push(Self {
                    name: name.to_owned(),
                    text: text.trim().to_owned(),
                    values: Vec::new(),
                });
                continue;
            }
            let entry = entries.last_mut().unwrap();
            if let Some(value) = trimmed.strip_prefix("- ") {
                entry.values.push(value.to_owned());
            } else if trimmed != "Possible values:" {
                // clap removes the period from the first paragraph.
                let is_sentence = !entry.text.is_empty() && !trimmed.starts_with('[');
                let period = if is_sentence && !entry.text.ends_with('.') {
                    "."
                } else {
                    ""
                };
                let joined = format!("{}{period} {trimmed}", entry.text);
                joined.trim().clone_into(&mut entry.text);
            }
        }
        entries.retain(|entry| !["help", "-h, --help", "-V, --version"].contains(&entry.name.as_str()));
        entries
    }

    /// Returns the cells for the name, the default and the description.
    fn row(&self) -> [String; 3] {
        // A value can contain brackets, as in `[default: [::]:9700]`.
        static ANNOTATION: LazyLock<Regex> = LazyLock::new(|| {
            Regex::new(r" ?\[(default|env|possible values): ((?:[^\[\]]|\[[^\]]*\])*)\]").unwrap()
        });
        let mut default = String::new();
        let mut lines = vec![prose(&ANNOTATION.replace_all(&self.text, ""))];
        for value in &self.values {
            let (name, text) = value.split_once(':').unwrap_or((value, ""));
            lines.push(format!("{}: {}", code(name), prose(text)));
        }
        for annotation in ANNOTATION.captures_iter(&self.text) {
            match annotation.extract().1 {
                ["default", value] => default = prose(value),
                ["env", name] => lines.push(format!("Environment: {}", code(name.trim_end_matches('=')))),
                [_, values] => lines.push(format!("Values: {}", code_list(values.split(", ")))),
            }
        }
        [code(&self.name), default, lines.join("<br>")]
    }
}

/// Converts help text to Markdown, with flags as code.
fn prose(text: &str) -> String {
    static CODE_OR_FLAG: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"`([^`]*)`|(--[a-z][a-z0-9-]*)").unwrap());
    escape(&CODE_OR_FLAG.replace_all(text, "`$1$2`"))
}

fn sentence(text: &str) -> String {
    format!("{}.", prose(text).trim_end_matches('.'))
}

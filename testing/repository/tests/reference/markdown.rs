//! Builds Markdown that renders the same on GitHub and in mdBook.

use std::{env, fs};

use crate::files::repo_root;

/// A page of `docs/reference/`.
pub(crate) struct Page {
    blocks: Vec<String>,
}

impl Page {
    /// Starts a page. `source` names the code from which the page is generated.
    pub(crate) fn new(title: &str, source: &str) -> Self {
        let notice = format!("<!-- Generated from {source} by `make reference`. Do not edit. -->");
        Self {
            blocks: vec![format!("# {title}"), notice],
        }
    }

    /// Appends a heading, a paragraph or a list, unless it is empty.
    pub(crate) fn push(&mut self, block: impl Into<String>) {
        self.blocks
            .extend(Some(block.into()).filter(|block| !block.is_empty()));
    }

    pub(crate) fn push_code(&mut self, language: &str, text: &str) {
        self.push(format!("```{language}\n{text}\n```"));
    }

    /// Appends a table without its empty columns. Appends nothing if there are no rows.
    pub(crate) fn push_table<const N: usize>(&mut self, header: [&str; N], rows: &[[String; N]]) {
        if rows.is_empty() {
            return;
        }
        let columns = (0..N).filter(|&column| rows.iter().any(|row| !row[column].is_empty()));
        let columns: Vec<usize> = columns.collect();
        let line = |cells: [&str; N]| {
            // A pipe ends the cell even inside a code span.
            let cells = columns.iter().map(|&column| cells[column].replace('|', "\\|"));
            format!("| {} |", cells.collect::<Vec<_>>().join(" | "))
        };
        let mut lines = vec![line(header), format!("|{}", "---|".repeat(columns.len()))];
        lines.extend(rows.iter().map(|row| line(row.each_ref().map(String::as_str))));
        self.push(lines.join("\n"));
    }

    /// Fails if `docs/reference/NAME.md` differs from this page. With `UPDATE_GENERATED` set, writes the file
    /// instead.
    pub(crate) fn check(&self, name: &str) {
        let file = format!("docs/reference/{name}.md");
        let (path, generated) = (repo_root().join(&file), self.blocks.join("\n\n") + "\n");
        if env::var_os("UPDATE_GENERATED").is_some() {
            fs::write(&path, &generated).unwrap();
        }
        let committed = fs::read_to_string(&path).unwrap_or_default();
        let pairs = committed.lines().zip(generated.lines());
        let equal_lines = pairs.take_while(|(old, new)| old == new).count();
        assert!(
            committed == generated,
            "{file} is out of date: run `make reference`\nline {}\n  committed: {}\n  generated: {}",
            equal_lines + 1,
            committed.lines().nth(equal_lines).unwrap_or_default(),
            generated.lines().nth(equal_lines).unwrap_or_default(),
        );
    }
}

/// Converts plain text to one line of Markdown. Text between backticks stays a code span.
pub(crate) fn escape(text: &str) -> String {
    let chars: Vec<char> = text
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
        .chars()
        .collect();
    let is_alphanumeric = |index: usize| chars.get(index).is_some_and(|c| c.is_alphanumeric());
    let (mut escaped, mut is_code) = (String::new(), false);
    for (index, &c) in chars.iter().enumerate() {
        is_code ^= c == '`';
        let is_markup = match c {
            '\\' | '*' | '<' | '>' | '[' | ']' | '~' | '&' | '$' => true,
            '_' => !(index > 0 && is_alphanumeric(index - 1) && is_alphanumeric(index + 1)),
            _ => false,
        };
        if is_markup && !is_code {
            escaped.push('\\');
        }
        escaped.push(c);
    }
    assert!(!is_code, "unmatched backtick in: {text}");
    escaped
}

pub(crate) fn code(text: &str) -> String {
    format!("`{text}`")
}

/// Returns the items as code spans, separated by commas.
pub(crate) fn code_list(items: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| code(item.as_ref())).collect();
    items.join(", ")
}

/// Returns a link to a heading on the same page.
pub(crate) fn heading_link(text: &str, heading: &str) -> String {
    let mut anchor = heading.to_lowercase().replace(' ', "-");
    anchor.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
    format!("[{text}](#{anchor})")
}

#[test]
fn markup_is_escaped_outside_code_spans() {
    assert_eq!(escape("<KEY>  `<a>*`\n* A_B _c"), r"\<KEY\> `<a>*` \* A_B \_c");
    let mut page = Page { blocks: Vec::new() };
    page.push_table(["a", "b"], &[[code("x|y"), String::new()]]);
    assert_eq!(page.blocks, ["| a |\n|---|\n| `x\\|y` |"]);
}

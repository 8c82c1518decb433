//! The page of error reasons. The reasons and their mappings are private to the node and the Rust client, so
//! they are read from the source. The test fails on source that it cannot interpret.

use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;
use tonic::codegen::http::StatusCode;

use super::{
    markdown::{Page, code, escape},
    source::{self, between, captures, has_word},
};

const INTRODUCTION: &str = "\
A node reports a machine-readable reason with every failure. With gRPC, the reason is in the trailer \
`dynamo-reason` and in the `google.rpc.ErrorInfo` detail. With [HTTP](../http.md#errors), it is in the header \
`Dynamo-Reason`. [Limits](../limits.md) gives the limits behind the reasons.";

const RETRIES: &str = "\
**Retries.** The column *retry* shows whether the same request may succeed later or at another node, as the \
Rust client classifies it. A read is always safe to retry. For a write, safety depends on the outcome, not on \
the reason: `dynamo-outcome` is `not_applied` if nothing was stored, `partial` if some nodes may have stored \
the write, or `unknown` if an earlier attempt may have been applied. Unless it is `not_applied`, retry with \
the same `op_id` or `Idempotency-Key`, which nodes deduplicate [within limits](../retries.md).";

const GRPC_NOTE: &str = "\
The column *HTTP* is the status to which the HTTP API maps a reason. Reasons that concern only other nodes, \
administrators or gRPC messages do not occur over HTTP.";

/// The meanings of the reasons that the HTTP API creates itself. They are string literals without comments.
const HTTP_MEANINGS: [(&str, &str); 7] = [
    (
        "BODY_TIMED_OUT",
        "The request body stalled for five seconds, or fell five seconds behind a rate of 32 KiB/s.",
    ),
    (
        "CONDITION_FAILED",
        "The request's condition does not hold. The body is the current value.",
    ),
    (
        "FOREIGN_SITE",
        "The request may come from [a page of another origin](../http.md#browsers).",
    ),
    (
        "UNKNOWN_HOST",
        "Without TLS, the request's host name is [not allowed](../http.md#browsers).",
    ),
    (
        "UNKNOWN_METHOD",
        "The method is not GET, HEAD, PUT, POST or DELETE.",
    ),
    ("UNKNOWN_PATH", "The path does not start with `/v1/BUCKET`."),
    (
        "UNSUPPORTED_ENCODING",
        "A PUT has a `Content-Encoding` (415), or a `Transfer-Encoding` other than `chunked` (501).",
    ),
];

#[test]
fn errors_page_is_current() {
    let mut http_reasons = http_reasons();
    let mut rows = Vec::new();
    let mappings = Mappings::read();
    for reason in reasons() {
        // A handler that names a reason itself bypasses the mapping.
        let statuses = http_reasons.remove(&reason.name);
        let statuses = statuses.unwrap_or_else(|| [mappings.http_status(&reason)].into());
        let retry = if mappings.is_retryable(&reason) {
            "yes"
        } else {
            "no"
        };
        let grpc_code = screaming_snake_case(&reason.code);
        rows.push([
            code(&reason.name),
            grpc_code,
            join(&statuses),
            retry.to_owned(),
            reason.meaning,
        ]);
    }
    rows.sort();

    let described = HTTP_MEANINGS.map(|(name, _)| name);
    assert!(
        http_reasons.keys().eq(described),
        "the HTTP API has the reasons {:?}: update HTTP_MEANINGS in {}, then run `make reference`",
        http_reasons.keys(),
        file!()
    );
    let http_rows =
        HTTP_MEANINGS.map(|(name, meaning)| [code(name), join(&http_reasons[name]), meaning.to_owned()]);

    let mut page = Page::new(
        "Error reasons",
        "node/src/failure/reason.rs and node/src/api/http",
    );
    page.push(INTRODUCTION);
    page.push(RETRIES);
    page.push("## gRPC and HTTP");
    page.push(GRPC_NOTE);
    page.push_table(["reason", "gRPC code", "HTTP", "retry", "meaning"], &rows);
    page.push("## HTTP only");
    page.push_table(["reason", "HTTP", "meaning"], &http_rows);
    page.check("errors");
}

/// A variant of the node's `Reason`.
struct Reason {
    variant: String,
    /// The name on the wire.
    name: String,
    /// The variant of `tonic::Code`.
    code: String,
    meaning: String,
}

fn reasons() -> Vec<Reason> {
    let text = source::read("node/src/failure/reason.rs");
    let arms = |function: &str, result: &str| {
        captures(
            &format!(r"([^=]+)=>[\s{{]*{result}"),
            between(&text, function, "\n    }\n"),
        )
    };
    let codes = arms("fn code(self)", r"Code::(\w+)");
    let names = arms("fn name(self)", r#""(\w+)""#);
    let variants = between(&text, "enum Reason {", "\n}");
    let mut reasons = Vec::new();
    for [comment, variant] in captures(r"((?:\n +///.*)*)\n +(\w+)", variants) {
        let select = |arms: &[[&str; 2]]| {
            let arm = arms
                .iter()
                .find(|[pattern, _]| has_word(pattern, &format!("Self::{variant}")));
            arm.unwrap_or_else(|| panic!("no match arm names Reason::{variant}"))[1].to_owned()
        };
        let (code, comment) = (select(&codes), escape(&comment.replace("///", "")));
        let prefix = screaming_snake_case(&code);
        let meaning = comment
            .strip_prefix(&prefix)
            .map(|rest| rest.trim_start_matches([':', ',', ' ']));
        let meaning =
            meaning.unwrap_or_else(|| panic!("the comment of Reason::{variant} must start with {prefix}"));
        reasons.push(Reason {
            variant: variant.to_owned(),
            name: select(&names),
            code,
            meaning: meaning[..1].to_uppercase() + &meaning[1..],
        });
    }
    assert_eq!(
        reasons.len().to_string(),
        between(&text, "const ALL: [Self; ", "]")
    );
    reasons
}

/// The `match` expressions that derive the HTTP status and retryability from a reason and its gRPC code.
struct Mappings {
    /// Each pattern with its `StatusCode` constant.
    http_arms: Vec<[String; 2]>,
    retryable_codes: String,
    /// The reasons with RESOURCE_EXHAUSTED that are not retryable.
    permanent_reasons: String,
    /// The reasons that make the client try another node, whatever their code.
    wrong_node_reasons: String,
}

impl Mappings {
    fn read() -> Self {
        let compact = |text: &str| text.split_whitespace().collect::<String>();
        let response = source::read("node/src/api/http/response.rs");
        let body = compact(between(&response, "match (reason, code) {", "};"));
        // Each alternative of a pattern tests either the reason or the code. There are no guards.
        let alternative = r"\|?\((?:[\w:|]+,_|_,[\w:|]+),?\)";
        let arm = format!(r"((?:{alternative})+|_)=>\{{?StatusCode::(\w+)[}},]");
        assert_eq!(
            Regex::new(&arm).unwrap().replace_all(&body, ""),
            "",
            "unsupported match arm"
        );

        let attempts = source::read("clients/rust/src/attempts.rs");
        let retry = compact(between(&attempts, "Origin::Node => match failure.code {", "},"));
        let shape = r"^([\w:|]+)=>true,Code::ResourceExhausted=>!\[([^\]]+)\]\.contains\([^=]+,_=>false,$";
        let [[retryable_codes, permanent_reasons]] = captures(shape, &retry)[..] else {
            panic!("unsupported match in is_retryable: {retry}");
        };
        let status = source::read("clients/rust/src/status.rs");
        Self {
            http_arms: captures(&arm, &body)
                .iter()
                .map(|arm| arm.map(str::to_owned))
                .collect(),
            retryable_codes: retryable_codes.to_owned(),
            permanent_reasons: permanent_reasons.to_owned(),
            wrong_node_reasons: between(&status, "fn is_wrong_node", "\n    }\n").to_owned(),
        }
    }

    fn http_status(&self, reason: &Reason) -> u16 {
        let names = [
            format!("Reason::{}", reason.variant),
            format!("Code::{}", reason.code),
        ];
        let is_match = |pattern: &str| pattern == "_" || names.iter().any(|name| has_word(pattern, name));
        status_number(
            &self
                .http_arms
                .iter()
                .find(|[pattern, _]| is_match(pattern))
                .unwrap()[1],
        )
    }

    fn is_retryable(&self, reason: &Reason) -> bool {
        has_word(&self.wrong_node_reasons, &reason.name)
            || has_word(&self.retryable_codes, &format!("Code::{}", reason.code))
            || (reason.code == "ResourceExhausted" && !has_word(&self.permanent_reasons, &reason.name))
    }
}

/// Returns the reasons that are string literals in the HTTP API, each with the status that precedes it in the
/// source.
fn http_reasons() -> BTreeMap<String, BTreeSet<u16>> {
    let mut reasons: BTreeMap<String, BTreeSet<u16>> = BTreeMap::new();
    for text in source::read_all("node/src/api/http") {
        let mut status = None;
        for [token] in captures(r#"(StatusCode::[A-Z_]+|"[A-Z][A-Z_]{3,}")"#, &text) {
            if let Some(constant) = token.strip_prefix("StatusCode::") {
                status = Some(status_number(constant));
            } else {
                let statuses = reasons.entry(token.trim_matches('"').to_owned()).or_default();
                statuses.insert(status.unwrap_or_else(|| panic!("no status precedes {token}")));
            }
        }
    }
    reasons
}

/// Returns the value of a `StatusCode` constant, such as 404 for `NOT_FOUND`.
fn status_number(constant: &str) -> u16 {
    let has_name = |number: &u16| {
        let phrase = StatusCode::from_u16(*number).unwrap().canonical_reason();
        phrase.is_some_and(|phrase| phrase.to_uppercase().replace(' ', "_") == constant)
    };
    (100..600)
        .find(has_name)
        .unwrap_or_else(|| panic!("unknown HTTP status {constant}"))
}

fn screaming_snake_case(camel_case: &str) -> String {
    let words = captures::<1>("([A-Z][a-z]*)", camel_case).concat();
    words.join("_").to_uppercase()
}

fn join(statuses: &BTreeSet<u16>) -> String {
    statuses.iter().map(u16::to_string).collect::<Vec<_>>().join(", ")
}

//! User-facing errors: the attempted operation, the cause, a hint, and the exit code.

use std::{fmt, io};

use dynamo_client::{Error, Outcome};

/// Exit code when the key has no value.
pub(crate) const EXIT_NOT_FOUND: u8 = 2;
/// Exit code when the key has siblings but a single value was expected.
pub(crate) const EXIT_SIBLINGS: u8 = 3;
/// Exit code when the condition of a conditional write is not met.
const EXIT_CONFLICT: u8 = 4;
const EXIT_FAILED: u8 = 1;

/// The only way to upgrade from a release before format generation 5.
pub(crate) const FULL_RESTART: &str = "stop all members, then start them all with this release";

/// A command's error.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    attempted: Box<str>,
    cause: String,
    reason: String,
    outcome: Option<Outcome>,
    hint: Option<String>,
    /// The name and value of an extra field in the error's JSON output, such as the id for resuming a backup.
    field: Option<Box<(&'static str, serde_json::Value)>>,
    code: u8,
    broken_pipe: bool,
    unresponsive: bool,
}

impl Failure {
    /// Creates a failure. `attempted` names the operation and starts with "cannot"; `cause` is the reason.
    pub(crate) fn new(attempted: impl Into<String>, cause: impl Into<String>) -> Self {
        Self {
            attempted: attempted.into().into(),
            cause: cause.into(),
            reason: String::new(),
            outcome: None,
            hint: None,
            field: None,
            code: EXIT_FAILED,
            broken_pipe: false,
            unresponsive: false,
        }
    }

    /// Creates a failure that has only a cause and no attempted operation, such as a malformed input line.
    pub(crate) fn plain(cause: impl Into<String>) -> Self {
        Self::new("", cause)
    }

    /// Returns the message without the hint.
    pub(crate) fn line(&self) -> String {
        if self.attempted.is_empty() {
            return self.cause.clone();
        }
        format!("{}: {}", self.attempted, self.cause)
    }

    /// Wraps an I/O error from a file or the terminal.
    pub(crate) fn io(attempted: impl Into<String>, error: &io::Error) -> Self {
        let broken_pipe = error.kind() == io::ErrorKind::BrokenPipe;
        Self {
            broken_pipe,
            ..Self::new(attempted, error.to_string())
        }
    }

    /// Wraps a client library error, and derives the hint and exit code from it.
    pub(crate) fn client(attempted: impl Into<String>, error: &Error) -> Self {
        let mut failure = if is_unimplemented(error) {
            Self::older_release(attempted)
        } else {
            Self {
                reason: error.reason().to_owned(),
                hint: hint(error),
                ..Self::new(attempted, error.to_string())
            }
        };
        failure.outcome = Some(error.outcome()).filter(|outcome| *outcome != Outcome::NotApplied);
        failure.code = match error {
            Error::NotFound { .. } => EXIT_NOT_FOUND,
            Error::Conflict { .. } => EXIT_CONFLICT,
            _ => EXIT_FAILED,
        };
        failure
    }

    /// Wraps a failure to connect to an admin port.
    pub(crate) fn connecting(
        attempted: impl Into<String>,
        error: &(dyn std::error::Error + 'static),
    ) -> Self {
        let refusal = dynamo_tls::find_rejection(error);
        let cause = refusal
            .as_ref()
            .map_or_else(|| root_cause(error), ToString::to_string);
        let reason = refusal.map_or("", |refusal| refusal.reason());
        Self {
            reason: reason.to_owned(),
            unresponsive: reason.is_empty(),
            ..Self::new(attempted, cause)
        }
        .hint(auth_hint(reason).unwrap_or(ADMIN_ADDRESS_HINT))
    }

    /// Wraps a failed admin RPC.
    pub(crate) fn admin(attempted: impl Into<String>, status: &tonic::Status) -> Self {
        if dynamo_tls::find_rejection(status).is_some() {
            return Self::connecting(attempted, status);
        }
        if status.code() == tonic::Code::Unimplemented {
            return Self::older_release(attempted);
        }
        // A status with a source error was created locally, from a broken connection.
        let unresponsive = std::error::Error::source(status).is_some()
            || matches!(
                status.code(),
                tonic::Code::Unavailable | tonic::Code::DeadlineExceeded | tonic::Code::Cancelled
            );
        let reason = status.metadata().get("dynamo-reason");
        let reason = reason.and_then(|reason| reason.to_str().ok()).unwrap_or_default();
        let hint = match status.code() {
            _ if unresponsive => Some(ADMIN_ADDRESS_HINT),
            _ if auth_hint(reason).is_some() => auth_hint(reason),
            tonic::Code::FailedPrecondition => {
                Some("`dynamoctl status` shows the node's state and what it is waiting for")
            }
            _ => None,
        };
        let failure = Self::new(attempted, format!("{} ({:?})", root_cause(status), status.code()));
        Self {
            reason: reason.to_owned(),
            hint: hint.map(str::to_owned),
            unresponsive,
            ..failure
        }
    }

    /// Creates the failure of a command that needs an RPC or a field that the node's release lacks.
    pub(crate) fn older_release(attempted: impl Into<String>) -> Self {
        let cause = "the node runs an older release than this dynamoctl supports";
        Self {
            reason: "OLDER_RELEASE".to_owned(),
            ..Self::new(attempted, cause)
        }
        .hint(format!(
            "{FULL_RESTART}; until then, use the dynamoctl of the node's release"
        ))
    }

    /// Sets the hint that suggests a remedy.
    #[must_use]
    pub(crate) fn hint(self, hint: impl Into<String>) -> Self {
        Self {
            hint: Some(hint.into()),
            ..self
        }
    }

    /// Replaces the error's suggested remedy with `hint`, if one is given and the node did not respond.
    #[must_use]
    pub(crate) fn hint_if_unresponsive(self, hint: Option<&str>) -> Self {
        match hint {
            Some(hint) if self.unresponsive => self.hint(hint),
            _ => self,
        }
    }

    /// Appends `hint` to the error's suggested remedy, separated by a semicolon.
    #[must_use]
    pub(crate) fn append_hint(self, hint: impl AsRef<str>) -> Self {
        let first = self
            .hint
            .as_ref()
            .map_or_else(String::new, |first| format!("{first}; "));
        let hint = first + hint.as_ref();
        self.hint(hint)
    }

    /// Overrides the exit code.
    #[must_use]
    pub(crate) fn with_code(self, code: u8) -> Self {
        Self { code, ..self }
    }

    /// Returns true if the caller lacks a grant for the operation.
    pub(crate) fn is_denied(&self) -> bool {
        matches!(self.reason.as_str(), "NOT_GRANTED" | "NO_IDENTITY")
    }

    pub(crate) fn code(&self) -> u8 {
        self.code
    }

    /// Returns true if the node did not respond, so the outcome of the request is unknown.
    pub(crate) fn is_unresponsive(&self) -> bool {
        self.unresponsive
    }

    /// Returns true if the node's release, or an unfinished upgrade, rules out the request.
    pub(crate) fn is_older_release(&self) -> bool {
        self.reason == "OLDER_RELEASE"
    }

    /// Returns true if the cluster rejected a value because of its size.
    pub(crate) fn is_too_large(&self) -> bool {
        // The gRPC library rejects an oversized batch before the node can add a reason.
        matches!(self.reason.as_str(), "VALUE_TOO_LARGE" | "REQUEST_TOO_LARGE")
            || self.cause.contains("message length too large")
    }

    /// Marks the failure as a mismatch between a value's type and the type of its bucket or key.
    pub(crate) fn into_wrong_kind(mut self) -> Self {
        "WRONG_KIND".clone_into(&mut self.reason);
        self
    }

    /// Returns true if a value was rejected because its bucket or key has another type.
    pub(crate) fn is_wrong_kind(&self) -> bool {
        self.reason == "WRONG_KIND"
    }

    /// Marks the failure as an address that leads to a node, but to another of its ports.
    pub(super) fn into_wrong_port(mut self) -> Self {
        "WRONG_PORT".clone_into(&mut self.reason);
        self
    }

    pub(super) fn is_wrong_port(&self) -> bool {
        self.reason == "WRONG_PORT"
    }

    pub(crate) fn is_bucket_changed(&self) -> bool {
        self.reason == "BUCKET_CHANGED"
    }

    /// Returns true if the reader closed the output pipe.
    pub(crate) fn is_broken_pipe(&self) -> bool {
        self.broken_pipe
    }

    /// Returns the JSON representation. Its field names are stable.
    pub(crate) fn json(&self) -> serde_json::Value {
        let mut json = serde_json::json!({
            "error": self.line(),
            "reason": self.reason,
            "outcome": self.outcome.map(|outcome| match outcome {
                Outcome::NotApplied => "not_applied",
                Outcome::Unknown => "unknown",
                Outcome::Partial { .. } => "partial",
            }),
            "hint": self.hint,
            "code": self.code,
        });
        if let Some((name, value)) = self.field.as_deref() {
            json[*name] = value.clone();
        }
        json
    }

    /// Adds a machine-readable field to the JSON representation.
    pub(crate) fn with_field(mut self, name: &'static str, value: impl Into<serde_json::Value>) -> Self {
        self.field = Some(Box::new((name, value.into())));
        self
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.line())?;
        match &self.hint {
            Some(hint) => write!(f, "\nhint: {hint}"),
            None => Ok(()),
        }
    }
}

const ADMIN_ADDRESS_HINT: &str =
    "specify a node's admin address with --admin, or a cluster on Kubernetes with --cluster";

/// Returns the root cause of an error. Tonic hides the cause of a failed connection behind "transport error".
pub(crate) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut cause = match error.downcast_ref::<tonic::Status>() {
        Some(status) => status.message().to_owned(),
        None => error.to_string(),
    };
    let mut source = error.source();
    while let Some(error) = source {
        cause = error.to_string();
        source = error.source();
    }
    cause
}

/// Returns the hint for a TLS or authentication error reason, or `None` for any other reason.
fn auth_hint(reason: &str) -> Option<&'static str> {
    Some(match reason {
        "CERTIFICATE_REFUSED" => {
            "run `openssl x509 -noout -subject -issuer -dates -in tls.crt` in the --credentials directory \
             to check the certificate's subject, issuer and expiry; copy a new one from the cluster's \
             Secret. Also check the port, because a node's peer port can reject a client's certificate"
        }
        "NODE_CERTIFICATE_REFUSED" => {
            "ca.crt in the --credentials directory must be this cluster's CA, and the node's host name \
             must match its certificate; behind a port-forward, use localhost"
        }
        "NO_TLS" => {
            "prefix the address with http:// if the cluster does not use TLS; otherwise check the port, and that \
             the node has --security-dir"
        }
        "TLS_REQUIRED" => {
            "pass --credentials with a directory that contains the cluster's ca.crt and your token"
        }
        "NO_IDENTITY" => "put a token or a client certificate into the --credentials directory",
        "INVALID_TOKEN" => {
            "write a new token into the --credentials directory: kubectl -n NAMESPACE create token ACCOUNT \
             --audience dynamo.rs/NAMESPACE/NAME > DIR/token"
        }
        _ => return None,
    })
}

/// Returns true if a node's error message asks for `dynamoctl region link`.
pub(crate) fn mentions_region_link(message: &str) -> bool {
    message.contains("region link")
}

/// Returns true if the cluster rejects reads until an administrator links it to another region, so that a
/// retry cannot succeed.
pub(crate) fn is_awaiting_region_link(error: &Error) -> bool {
    let detail = error.detail();
    detail.is_some_and(|detail| detail.reason == "NOT_READY" && mentions_region_link(&detail.message))
}

fn is_unimplemented(error: &Error) -> bool {
    let detail = error.detail();
    detail.is_some_and(|detail| detail.code == tonic::Code::Unimplemented)
}

fn hint(error: &Error) -> Option<String> {
    let may_be_applied = matches!(error.outcome(), Outcome::Unknown | Outcome::Partial { .. });
    let hint = match (error, error.reason()) {
        (Error::NotFound { .. } | Error::Conflict { .. }, _) => return None,
        // The node's message has the remedy.
        _ if is_awaiting_region_link(error) => return None,
        (_, "OLDER_RELEASE") => {
            return Some(format!(
                "run `dynamoctl finish-upgrade --yes`; if a member is too old for that, {FULL_RESTART}"
            ));
        }
        (_, "OTHER_POLICY") => "`dynamoctl bucket set` changes a policy",
        (_, "INVALID_CONTEXT") => {
            "the context is damaged or belongs to another key, bucket or cluster: get the key again and pass the token of that reply"
        }
        (_, "TOO_MANY_SIBLINGS") => {
            "get the key, choose or merge its values, and put the result with --context"
        }
        _ if may_be_applied => {
            "the write may have been applied despite the error, so the value may be there anyway: \
             `dynamoctl get` shows it; putting it again without a context may add a sibling"
        }
        (_, reason) if auth_hint(reason).is_some() => return auth_hint(reason).map(str::to_owned),
        (_, "QUORUM_NOT_MET") => {
            "too few of the key's replicas responded: `dynamoctl members` and `dynamoctl preference-list \
             KEY` show which are unreachable"
        }
        (Error::Unavailable { .. } | Error::DeadlineExceeded { .. }, _) => {
            "increase --timeout, or specify a node with --endpoint or a cluster on Kubernetes with \
             --cluster"
        }
        _ => return None,
    };
    Some(hint.to_owned())
}

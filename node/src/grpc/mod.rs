//! The gRPC services, one file for each. They decode, call and encode, and have no logic of the protocol.

pub(crate) mod admin;

pub(crate) mod backup;

pub(crate) mod guard;

pub(crate) mod inflow;

pub(crate) mod outflow;

pub(crate) mod kv;

pub(crate) mod deadline;

pub(crate) mod traced;

pub(crate) mod peer;

pub(crate) mod tools;

/// Whether a client is written in Rust: released ones take messages of 64 MiB, and go by the codes that tonic gives. They show by
/// their user agent.
fn is_rust(agent: Option<&[u8]>) -> bool {
    agent.is_some_and(|agent| agent.windows(6).any(|part| part == b"tonic/"))
}

//! Calls to the nodes' diagnostics service, and the formatting that `top` and `slow-requests` share.

use dynamo_proto::admin::{MissingMember, diagnostics_client::DiagnosticsClient};
use serde_json::{Value, json};
use tonic::{Request, Response, Status};

use crate::{
    cli::Global,
    connect::{self, Admin, AuthChannel, RECEIVE_BYTES_MAX},
    failure::Failure,
    output::one_line,
};

/// Makes one RPC to the diagnostics service, like [`Admin::call`].
pub(super) async fn call<M, T, F>(
    admin: &Admin,
    attempted: &str,
    message: M,
    send: impl FnOnce(DiagnosticsClient<AuthChannel>, Request<M>) -> F,
) -> Result<T, Failure>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let stub = DiagnosticsClient::new(admin.channel.clone()).max_decoding_message_size(RECEIVE_BYTES_MAX);
    admin
        .call(attempted, message, |_, request| send(stub, request))
        .await
}

/// Runs `request` against the admin addresses in turn, skipping nodes that do not respond. Returns the response
/// and the connection that delivered it.
pub(super) async fn query_any<T>(
    global: &Global,
    request: impl AsyncFn(&Admin) -> Result<T, Failure>,
) -> Result<(T, Admin), Failure> {
    let mut addresses = connect::admin_addresses(global).await?;
    loop {
        let admin = Admin::connect_first(&mut addresses, global).await?;
        match request(&admin).await {
            Err(failure) if failure.is_unresponsive() && !addresses.is_empty() => {}
            result => return Ok((result?, admin)),
        }
    }
}

pub(super) fn missing_json(missing: &[MissingMember]) -> Value {
    let to_json = |member: &MissingMember| json!({ "member_id": member.member_id, "error": member.error });
    missing.iter().map(to_json).collect()
}

/// Returns a warning for each member that a result does not cover.
pub(super) fn missing_warnings(missing: &[MissingMember]) -> impl Iterator<Item = String> {
    missing.iter().map(|member| {
        one_line(&format!(
            "warning: the requests of {} are missing: {}",
            member.member_id, member.error
        ))
    })
}

/// Formats a key hash as it appears in logs and error messages.
pub(super) fn show_hash(hash: u64) -> String {
    format!("{hash:016x}")
}

/// Formats microseconds with a unit, such as `1.5ms`.
pub(super) fn show_micros(micros: u64) -> String {
    match micros {
        0 => "0".to_owned(),
        1..1000 => format!("{micros}us"),
        1000..1_000_000 => format!("{:.1}ms", micros as f64 / 1e3),
        _ => format!("{:.2}s", micros as f64 / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_the_largest_unit_that_fits() {
        assert_eq!(
            [0, 999, 1000, 120_440, 2_500_000].map(show_micros),
            ["0", "999us", "1.0ms", "120.4ms", "2.50s"]
        );
    }
}

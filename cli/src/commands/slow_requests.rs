//! The `slow-requests` command, which lists the cluster's recent slow and failed requests.

use dynamo_proto::admin::{
    ReplicaWait, SlowRequest, SlowRequestsRequest, SlowRequestsResponse,
    diagnostics_client::DiagnosticsClient,
};
use serde_json::{Value, json};

use super::diagnostics::{self, missing_json, missing_warnings, show_hash, show_micros};
use crate::{
    cli::{Global, diagnostics::SlowRequests},
    connect::Admin,
    failure::Failure,
    output::{Columns, Output, one_line},
    values,
};

pub(crate) async fn list(global: &Global, options: &SlowRequests, output: Output) -> Result<(), Failure> {
    let bucket = global.is_bucket_on_command_line.then(|| global.bucket.clone());
    let selection = SlowRequestsRequest {
        limit: options.limit,
        bucket: bucket.unwrap_or_default(),
        only_failed: options.failed,
    };
    let query = async |admin: &Admin| request(admin, selection.clone()).await;
    let (response, _) = diagnostics::query_any(global, query).await?;
    output.print(&to_json(&response), |output| {
        let requests = match (response.requests.as_slice(), options.failed) {
            ([], true) => "no failed requests are recorded".to_owned(),
            ([], false) => "no slow or failed requests are recorded".to_owned(),
            (requests, _) => output.table(&table(requests)),
        };
        let lines = std::iter::once(requests).chain(missing_warnings(&response.missing));
        lines.collect::<Vec<_>>().join("\n")
    })
}

pub(super) async fn request(
    admin: &Admin,
    selection: SlowRequestsRequest,
) -> Result<SlowRequestsResponse, Failure> {
    let send = |mut stub: DiagnosticsClient<_>, request| async move { stub.slow_requests(request).await };
    diagnostics::call(admin, "cannot list the slow requests", selection, send).await
}

pub(super) fn to_json(response: &SlowRequestsResponse) -> Value {
    let requests = response.requests.iter().map(|request| {
        let replicas = request.replicas.iter().map(|replica| {
            json!({ "member_id": replica.member_id, "wait_us": replica.wait_us, "outcome": replica.outcome })
        });
        json!({
            "time_ms": request.time_ms, "member_id": request.member_id, "operation": request.operation,
            "bucket": request.bucket, "key_hash": request.key_hash.map(show_hash), "client": request.client,
            "result": request.result, "request_bytes": request.request_bytes,
            "response_bytes": request.response_bytes, "total_us": request.total_us,
            "queue_us": request.queue_us, "disk_us": request.disk_us, "replicas": replicas.collect::<Value>(),
        })
    });
    json!({ "requests": requests.collect::<Value>(), "missing": missing_json(&response.missing) })
}

fn table(requests: &[SlowRequest]) -> Columns {
    let header = [
        "TIME", "MEMBER", "OP", "BUCKET", "KEY HASH", "CLIENT", "RESULT", "SIZE", "TOTAL", "QUEUE", "DISK",
        "REPLICAS",
    ];
    let mut columns = Columns::new(&header, &[7, 8, 9, 10]);
    for request in requests {
        let replicas: Vec<String> = request.replicas.iter().map(show_replica).collect();
        let cells = [
            values::show_time(request.time_ms - request.time_ms % 1000),
            request.member_id.clone(),
            request.operation.clone(),
            request.bucket.clone(),
            request.key_hash.map_or_default(show_hash),
            request.client.clone(),
            request.result.clone(),
            values::size(request.request_bytes.saturating_add(request.response_bytes)),
            show_micros(request.total_us),
            show_micros(request.queue_us),
            show_micros(request.disk_us),
            replicas.join(" "),
        ];
        columns.row(cells.map(|cell| one_line(&cell)));
    }
    columns
}

/// Formats the wait for a replica, such as `n2=1.5ms` or `n3=2.00s(pending)`.
fn show_replica(replica: &ReplicaWait) -> String {
    let wait = format!("{}={}", replica.member_id, show_micros(replica.wait_us));
    match replica.outcome.as_str() {
        "ok" => wait,
        outcome => format!("{wait}({outcome})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_shows_the_waits_and_escapes_user_text() {
        let replica = |member: &str, wait_us, outcome: &str| ReplicaWait {
            member_id: member.to_owned(),
            wait_us,
            outcome: outcome.to_owned(),
        };
        let request = SlowRequest {
            time_ms: 1500,
            member_id: "n1".to_owned(),
            operation: "get".to_owned(),
            bucket: "carts".to_owned(),
            key_hash: Some(0xab),
            client: "certificate:a\nb".to_owned(),
            result: "OK".to_owned(),
            request_bytes: 0,
            response_bytes: 2048,
            total_us: 2_000_000,
            queue_us: 0,
            disk_us: 40,
            replicas: vec![replica("n3", 2_000_000, "pending"), replica("n2", 1500, "ok")],
        };
        let text = Output::piped().table(&table(&[request]));
        let row: Vec<&str> = text.lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(
            row.join(" "),
            "1970-01-01T00:00:01Z n1 get carts 00000000000000ab certificate:a\\nb OK 2.0KiB 2.00s 0 40us \
             n3=2.00s(pending) n2=1.5ms"
        );
    }
}

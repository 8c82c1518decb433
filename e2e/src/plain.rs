//! Plain gRPC clients: generated code, a connection each, no retry. They see what programs in any language
//! see.
//!
//! What no server has seen is sent again, as other gRPC libraries do by themselves ("transparent
//! retries" in <https://github.com/grpc/proposal/blob/master/A6-client-retries.md>), and tonic does not.

use std::{error::Error as _, sync::Arc, time::Duration};

use dynamo_client::Client;
use dynamo_proto::v1::{GetRequest, PutRequest, key_value_client::KeyValueClient};
use tokio::time::Instant;
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};

use crate::{
    crew::{Crew, Pace},
    records::Record,
    report::{Line, now_ms},
    signal::STOP,
    tally::{Failure, Tally},
    workload,
};

/// So many that some are connected to each member.
const CREW: Crew = Crew {
    workers: 12,
    rate: 60,
};
/// Of a call. Longer than a node takes to say that it cannot serve one.
const DEADLINE: Duration = Duration::from_secs(5);
/// Of a new connection, as other gRPC libraries have it.
/// <https://github.com/grpc/grpc/blob/master/doc/connection-backoff.md>
const CONNECT: Duration = Duration::from_secs(20);

/// Puts and gets until told to stop, then looks for every acknowledged write. Returns the last line.
///
/// # Errors
/// If the endpoint is none.
pub async fn run(
    endpoint: &str,
    ping: Option<Duration>,
    client: &Client,
    bucket: &str,
) -> anyhow::Result<Line> {
    Line::Started { at_ms: now_ms() }.print();
    let mut endpoint = Endpoint::from_shared(format!("http://{endpoint}"))?.connect_timeout(CONNECT);
    if let Some(ping) = ping {
        endpoint = endpoint.http2_keep_alive_interval(ping).keep_alive_timeout(ping);
    }
    let tally = Arc::new(Tally::default());
    let worker = |id, pace| {
        let caller = Caller {
            store: KeyValueClient::new(endpoint.connect_lazy()),
            bucket: bucket.into(),
            written: Vec::new(),
        };
        caller.call(id, pace, tally.clone())
    };
    let written = CREW.work(client, &[STOP], &tally, worker).await.concat();
    workload::verify(client, &written).await.print();
    Ok(tally.done(written.len()))
}

struct Caller {
    store: KeyValueClient<Channel>,
    bucket: String,
    written: Vec<Record>,
}

impl Caller {
    /// In turn puts a new key, and gets the one that was put last. Returns what was acknowledged.
    async fn call(mut self, id: u32, mut pace: Pace, tally: Arc<Tally>) -> Vec<Record> {
        let mut unanswered = None;
        let mut turn = 0_u64;
        while pace.turn().await {
            turn += 1;
            let began = Instant::now();
            let last = self.written.last().filter(|_| turn.is_multiple_of(2)).cloned();
            let (op, record, result) = if let Some(record) = last {
                let result = within(self.get(&record)).await;
                ("get", record, result)
            } else {
                let record = Record {
                    key: format!("{id}/{turn}"),
                    value: format!("value {turn} of client {id}"),
                };
                let result = within(self.put(&record)).await;
                if result.is_ok() {
                    self.written.push(record.clone());
                }
                ("put", record, result)
            };
            let failure = result.err().map(|status| Failure {
                reason: format!("{:?}", status.code()),
                message: causes(&status),
            });
            // How long a program waits that tries again by itself.
            tally.waited(*unanswered.get_or_insert(began));
            if failure.is_none() {
                unanswered = None;
            }
            tally.ended(op, &record.key, began, failure);
        }
        self.written
    }

    async fn put(&mut self, record: &Record) -> Result<(), Status> {
        let request = PutRequest {
            bucket: self.bucket.clone(),
            key: record.key.clone().into_bytes().into(),
            value: record.value.clone().into_bytes().into(),
            ..PutRequest::default()
        };
        let mut retries = Retries::default();
        loop {
            match self.store.put(request.clone()).await {
                Err(status) if retries.allow(&status) => {}
                answer => return answer.map(drop),
            }
        }
    }

    async fn get(&mut self, record: &Record) -> Result<(), Status> {
        let request = GetRequest {
            bucket: self.bucket.clone(),
            key: record.key.clone().into_bytes().into(),
            ..GetRequest::default()
        };
        let mut retries = Retries::default();
        let answer = loop {
            match self.store.get(request.clone()).await {
                Err(status) if retries.allow(&status) => {}
                answer => break answer,
            }
        };
        let found = answer?.into_inner().versions;
        let values = workload::texts(found.iter().map(|version| &version.value));
        if workload::is_value(&values, std::slice::from_ref(&record.value)) {
            Ok(())
        } else {
            Err(Status::data_loss(format!("wrong value: {values:?}")))
        }
    }
}

/// The transparent retries of one call, whose server had said goodbye when it was to begin.
#[derive(Default)]
struct Retries {
    refused: bool,
}

impl Retries {
    /// A call that never left the client is sent again until its deadline: hyper gives it back from the queue
    /// of a connection that closes (`Envelope` in its `src/client/dispatch.rs`), and the next try can meet
    /// the same connection. A call that the server refused unseen (GOAWAY with NO_ERROR) is sent again once.
    fn allow(&mut self, status: &Status) -> bool {
        let causes = causes(status);
        causes.contains("operation was canceled")
            || (causes.contains("not a result of an error") && !std::mem::replace(&mut self.refused, true))
    }
}

/// The message, and what stands behind it.
fn causes(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut cause = status.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}

/// The library's own deadline does not hold while it connects.
async fn within(call: impl Future<Output = Result<(), Status>>) -> Result<(), Status> {
    let ended = tokio::time::timeout(DEADLINE, call).await;
    ended.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer")))
}

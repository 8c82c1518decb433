//! Buckets that programs make for themselves.

use std::time::Duration;

use dynamo_proto::v1;

use crate::{
    call::{Operation, Reply},
    client::Client,
    error::Error,
    stub::with_timeout,
    ttl::ttl_ms,
};

/// What becomes of concurrent writes to a key of a bucket, and so what its values are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Conflict {
    /// Plain values. All stay, for the next reader to merge.
    Siblings,
    /// Plain values. The last one by the nodes' clocks stays.
    LastWriteWins,
    /// Counters, which add up.
    Counter,
    /// Sets: what is added stays, unless somebody removes it who has seen it.
    Set,
    /// Maps of counters, sets, flags and registers.
    Map,
    /// Flags. Enabling wins.
    Flag,
    /// Registers. The last write stays.
    Register,
}

impl Client {
    /// Gives this handle's bucket its policy if it has none, so that a program can make the bucket that it needs. Without `ttl` its
    /// values stay until they are deleted.
    ///
    /// ```no_run
    /// # async fn demo(client: dynamo_client::Client) -> Result<(), dynamo_client::Error> {
    /// client.with_bucket("visits").ensure_bucket(dynamo_client::Conflict::Counter, None).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Refused`] with the reason `OTHER_POLICY` if it has another one, and by nodes of older releases, which do not know the
    /// call. If the cluster has grants, it needs `admin` for the bucket.
    pub async fn ensure_bucket(&self, conflict: Conflict, ttl: Option<Duration>) -> Result<(), Error> {
        use v1::ensure_bucket_request::Conflict as Wire;
        let conflict = match conflict {
            Conflict::Siblings => Wire::Siblings,
            Conflict::LastWriteWins => Wire::Lww,
            Conflict::Counter => Wire::Counter,
            Conflict::Set => Wire::Set,
            Conflict::Map => Wire::Map,
            Conflict::Flag => Wire::Flag,
            Conflict::Register => Wire::Register,
        };
        let message = v1::EnsureBucketRequest {
            bucket: self.bucket().to_owned(),
            conflict: conflict.into(),
            ttl_ms: ttl_ms(ttl)?,
        };
        let operation = Operation {
            hash: None,
            ..self.operation(&[], true, None)
        };
        let reply = self.shared.call(operation, |mut stub, limit| {
            let request = with_timeout(message.clone(), limit);
            async move { Ok(stub.calls.ensure_bucket(request).await?.into_inner()) }
        });
        let reply: v1::EnsureBucketResponse = Box::pin(reply).await?;
        if let Some(actual_ms) = reply.ttl_ms.filter(|ms| *ms != message.ttl_ms) {
            tracing::warn!("{}", ttl_warning(self.bucket(), actual_ms, message.ttl_ms));
        }
        Ok(())
    }
}

fn ttl_warning(bucket: &str, actual_ms: u64, requested_ms: u64) -> String {
    let show = |ms: u64| match ms {
        0 => "never".to_owned(),
        ms if ms.is_multiple_of(1000) => format!("{}s", ms / 1000),
        ms => format!("{ms}ms"),
    };
    let (actual, requested) = (show(actual_ms), show(requested_ms));
    format!(
        "bucket {bucket} keeps its TTL ({actual}), although ensure_bucket requested another ({requested}); \
         to change it, run `dynamoctl bucket set {bucket} --ttl {requested}`"
    )
}

impl Reply for v1::EnsureBucketResponse {
    fn info(&self) -> Option<&v1::ResponseInfo> {
        None
    }
}

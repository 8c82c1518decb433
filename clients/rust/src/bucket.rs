//! Bucket creation by applications.

use std::time::Duration;

use dynamo_proto::v1;

use crate::{
    call::Reply,
    client::Client,
    error::Error,
    operation::{Kind, Operation},
    status::AttemptFailure,
    stub::with_timeout,
    ttl::ttl_ms,
};

/// A bucket's conflict rule: how concurrent writes are resolved, and therefore the type of its values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Conflict {
    /// Plain values. Concurrent writes are all kept, for the next reader to merge.
    Siblings,
    /// Plain values. The last write by the nodes' clocks wins.
    LastWriteWins,
    /// Counters. Concurrent increments add up.
    Counter,
    /// Add-wins sets. A removal affects only the additions that it has seen.
    Set,
    /// Maps of counters, sets, flags and registers.
    Map,
    /// Flags. An enable wins against a concurrent disable.
    Flag,
    /// Registers. The last write wins.
    Register,
}

impl Client {
    /// Creates the policy (conflict rule and default TTL) of this handle's bucket, if the bucket has none.
    /// Without `ttl`, values do not expire by default.
    ///
    /// If only the TTL differs from the existing policy, the call succeeds, the bucket keeps its TTL, and the
    /// client logs a warning.
    ///
    /// ```no_run
    /// # async fn demo(client: dynamo_client::Client) -> Result<(), dynamo_client::Error> {
    /// client.with_bucket("visits").ensure_bucket(dynamo_client::Conflict::Counter, None).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Refused`] with the reason `OTHER_POLICY` if the bucket has another conflict rule. If the
    /// cluster has grants, creating the policy needs the `admin` right for the bucket.
    pub async fn ensure_bucket(&self, conflict: Conflict, ttl: Option<Duration>) -> Result<(), Error> {
        let actual_ms = ttl_ms(self.ensure_bucket_and_get_ttl(conflict, ttl).await?)?;
        let requested_ms = ttl_ms(ttl)?;
        if actual_ms != requested_ms {
            tracing::warn!("{}", ttl_warning(self.bucket(), actual_ms, requested_ms));
        }
        Ok(())
    }

    /// Like [`Client::ensure_bucket`], but returns the bucket's TTL instead of logging a difference.
    ///
    /// # Errors
    /// See [`Client::ensure_bucket`].
    pub async fn ensure_bucket_and_get_ttl(
        &self,
        conflict: Conflict,
        ttl: Option<Duration>,
    ) -> Result<Option<Duration>, Error> {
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
            ..self.operation(&[], Kind::UnhedgedWrite, None)
        };
        let reply = self.shared.call(operation, |stub, limit| {
            let request = with_timeout(message.clone(), limit);
            async move {
                let reply = stub.grpc().ensure_bucket(request).await?.into_inner();
                if reply.ttl_ms.is_none() {
                    return Err(AttemptFailure {
                        // An unspecified outcome is unknown: the node may have created the policy.
                        outcome: Some(v1::WriteOutcome::default()),
                        ..AttemptFailure::node_too_old("its response lacks the bucket's TTL")
                    });
                }
                Ok(reply)
            }
        });
        let actual_ms = Box::pin(reply).await?.ttl_ms();
        Ok((actual_ms > 0).then(|| Duration::from_millis(actual_ms)))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_warning_has_both_values_and_the_command() {
        let warning = ttl_warning("sessions", 1500, 3_600_000);
        assert!(warning.contains("keeps its TTL (1500ms)"), "{warning}");
        assert!(
            warning.ends_with("`dynamoctl bucket set sessions --ttl 3600s`"),
            "{warning}"
        );
        assert!(ttl_warning("sessions", 1500, 0).ends_with("--ttl never`"));
    }
}

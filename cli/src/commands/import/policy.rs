//! Looks up the bucket's policy through the client port, because an import may lack access to the admin port.
//!
//! The lookup of a setting is an `ensure_bucket` call, which would create a policy for an empty bucket that has none.
//! So a request must just have found or written a live key, and reported that the bucket has a policy.

use std::time::Duration;

use dynamo_client::{Conflict, Error, Typed};
use tokio::sync::OnceCell;

use super::store::{Loader, is_denied};
use crate::{failure::Failure, values};

/// The number of keys that are tried until one has a majority of its primaries.
const PROBE_KEYS: u8 = 4;

/// The parts of the bucket's policy that have been looked up.
#[derive(Debug, Default)]
pub(super) struct PolicyFacts {
    is_lww: OnceCell<bool>,
    ttl: OnceCell<Option<Duration>>,
    version_check: OnceCell<Result<(), Failure>>,
}

impl Loader<'_> {
    /// Makes the client learn the version of the bucket's policy, which its later requests require. Otherwise an
    /// isolated member could store values under an outdated policy, with the wrong type. Such a member cannot serve a
    /// read from a majority of the primaries.
    pub(super) async fn require_current_policy(&self) -> Result<(), Failure> {
        let read = || Box::pin(self.read_from_majority());
        self.policy.version_check.get_or_init(read).await.clone()
    }

    /// Relies on the default quorums of [`bulk_write_client`](crate::connect::bulk_write_client).
    async fn read_from_majority(&self) -> Result<(), Failure> {
        let read = async |_| {
            let mut result = Ok(());
            for key in 0..PROBE_KEYS {
                result = self.client.find([0, key]).await.map(drop);
                if !matches!(&result, Err(error) if error.reason() == "QUORUM_NOT_MET") {
                    break;
                }
            }
            vec![result]
        };
        match self.throttle.retry(&[()], self.on_retry, read).await.pop() {
            // An import with --merge needs no permission to read.
            Some(Err(error)) if !is_denied(&error) => {
                Err(Failure::client("cannot read the bucket's policy", &error))
            }
            _ => Ok(()),
        }
    }

    /// Returns true if the last write wins in the bucket.
    pub(super) async fn is_lww(&self) -> Result<bool, Error> {
        let look_up = || async {
            self.confirm_policy(Conflict::LastWriteWins)
                .await
                .map(|ttl| ttl.is_some())
        };
        self.policy.is_lww.get_or_try_init(look_up).await.copied()
    }

    /// Returns true if an earlier call of [`is_lww`](Self::is_lww) has returned true.
    pub(super) fn is_known_lww(&self) -> bool {
        self.policy.is_lww.get() == Some(&true)
    }

    /// Returns the expiry in Unix milliseconds that the bucket's TTL would now give to the `stored` value.
    pub(super) async fn bucket_expiry_ms(&self, stored: &Typed) -> Result<Option<u64>, Error> {
        let conflict = match stored {
            Typed::Counter(_) => Conflict::Counter,
            Typed::Flag(_) => Conflict::Flag,
            Typed::Register(_) => Conflict::Register,
            Typed::Set(_) => Conflict::Set,
            Typed::Map(_) => Conflict::Map,
        };
        let ttl = *self
            .policy
            .ttl
            .get_or_try_init(|| self.confirm_policy(conflict))
            .await?;
        Ok(ttl
            .filter(|ttl| !ttl.is_zero())
            .map(|ttl| values::now_ms().saturating_add(ttl.as_millis() as u64)))
    }

    /// Returns the bucket's TTL, zero for none, if a node confirms that its policy has the rule `conflict`.
    async fn confirm_policy(&self, conflict: Conflict) -> Result<Option<Duration>, Error> {
        if self.client.bucket_version() == 0 {
            return Ok(None);
        }
        let send = async |_| vec![self.client.ensure_bucket_and_get_ttl(conflict, None).await];
        let mut results = Box::pin(self.throttle.retry(&[()], self.on_retry, send)).await;
        match results.remove(0) {
            Ok(ttl) => Ok(Some(ttl.unwrap_or_default())),
            Err(error) if is_unconfirmed(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns true if the bucket has another rule. Without the `admin` permission, that is reported as a denial.
fn is_unconfirmed(error: &Error) -> bool {
    error.reason() == "OTHER_POLICY" || is_denied(error)
}

#[cfg(test)]
mod tests {
    use dynamo_client::{Detail, Outcome};
    use tonic::Code;

    use super::*;

    #[test]
    fn failed_lookup_is_not_mistaken_for_another_conflict_rule() {
        for (code, reason, expected) in [
            (Code::FailedPrecondition, "OTHER_POLICY", true),
            (Code::PermissionDenied, "", true),
            (Code::Unimplemented, "", false),
            (Code::Unauthenticated, "INVALID_TOKEN", false),
        ] {
            let detail = Box::new(Detail {
                code,
                reason: reason.to_owned(),
                message: String::new(),
                node: String::new(),
                attempts: 1,
            });
            let outcome = Outcome::NotApplied;
            assert_eq!(
                is_unconfirmed(&Error::Refused { outcome, detail }),
                expected,
                "{code:?}"
            );
        }
    }
}

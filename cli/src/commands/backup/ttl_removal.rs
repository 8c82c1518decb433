//! Restores values that have an expiry from their bucket's TTL into a bucket without a TTL.
//!
//! Such a restore amounts to removing the TTL, so the target's policy records a removal. Otherwise updates would
//! keep those expiries, and values that are in use would expire.

use dynamo_client::Client;
use dynamo_core::bucket::TTL_REMOVED_MS_MAX;
use dynamo_proto::admin::{Bucket as Policy, SetBucketRequest};

use crate::{
    cli::Global,
    commands::{
        buckets::{self, retry_if_changed},
        export, policies,
    },
    failure::Failure,
    output::Output,
};

/// Records the removal before a bucket restore, unless the client's bucket has values with their own expiry, which
/// updates would then remove too. Returns true if the removal is recorded.
pub(super) async fn prepare(global: &Global, client: &Client) -> Result<bool, Failure> {
    let attempt = async {
        if export::has_expiring_value(client).await? {
            return Ok(false);
        }
        record(global, client.bucket()).await?;
        Ok::<_, Failure>(true)
    };
    match attempt.await {
        // Restoring keys needs no permission to list them or to change the policy.
        Err(failure) if failure.is_denied() => Ok(false),
        result => result,
    }
}

/// Completes a bucket restore that has written such values. `has_removal` is true if the policy has a removal.
pub(super) async fn finish(
    global: &Global,
    bucket: &str,
    has_removal: bool,
    output: Output,
) -> Result<(), Failure> {
    if !has_removal {
        output.note(&format!(
            "warning: restored values have an expiry from the backed-up bucket's TTL. Updates in bucket {bucket:?} \
             keep that expiry, so the values expire even while they are in use. To avoid that, restore into a new \
             bucket with --into; or, to make updates remove the expiry of every value that is now in this bucket, run \
             `dynamoctl bucket set {bucket} --ttl 36500d`, and then the same with `--ttl never`"
        ));
    // A removal from before format generation 6 covers only earlier writes, so it must be repeated.
    } else if record(global, bucket).await? {
        output.note(&format!(
            "some restored values have an expiry from a removed TTL, so the next update without a TTL removes the \
             expiry of any value that is now in bucket {bucket:?}"
        ));
    }
    Ok(())
}

/// Records a removal that covers all values in the bucket. Returns false if the policy already had one.
pub(super) async fn record(global: &Global, bucket: &str) -> Result<bool, Failure> {
    retry_if_changed(|| async {
        let (admin, listing) = policies::list_current(global).await?;
        let mut listed = listing.buckets.into_iter();
        let current = listed.find(|policy| policy.name == bucket).unwrap_or_default();
        if current.ttl_removed_ms == TTL_REMOVED_MS_MAX {
            return Ok(false);
        }
        let bucket = Some(Policy {
            name: bucket.to_owned(),
            ttl_removed_ms: TTL_REMOVED_MS_MAX,
            ..current
        });
        let request = SetBucketRequest { bucket, limits: None };
        buckets::set_if_unchanged(&admin, request).await.map(|_| true)
    })
    .await
}

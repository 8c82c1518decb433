//! Key counts and sizes for `bucket list`, and the `bucket drop` command.

use std::{collections::BTreeMap, process::ExitCode, time::Duration};

use dynamo_client::WriteOptions;
use dynamo_proto::{
    admin::{Bucket, CountBucketsRequest, CountBucketsResponse, admin_client::AdminClient},
    v1::BucketCount,
};
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::{Code, Request};

use super::{keys, policies};
use crate::{
    cli::{Global, Route, admin::BucketDrop},
    connect::{self, Admin},
    failure::Failure,
    output::Output,
    values,
};

const COUNT: &str = "cannot count the keys in the buckets";
const RETRY_TIME: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const PROGRESS: &str = "counting {wide_bar} {pos} of {len} partitions {elapsed}";

/// Key counts and sizes per bucket, for the partitions that could be counted.
#[derive(Default)]
pub(super) struct BucketCounts {
    pub(super) buckets: BTreeMap<String, BucketCount>,
    last: CountBucketsResponse,
}

/// Counts the keys, tombstones and bytes of `bucket` across the cluster, or of all buckets if `bucket` is
/// empty.
pub(super) async fn count(admin: &Admin, bucket: &str, output: Output) -> Result<BucketCounts, Failure> {
    let retry_until = Instant::now() + RETRY_TIME;
    let send = |mut stub: AdminClient<_>, request: Request<CountBucketsRequest>| async move {
        let (metadata, extensions, message) = request.into_parts();
        loop {
            let request = Request::from_parts(metadata.clone(), extensions.clone(), message.clone());
            match stub.count_buckets(request).await {
                // The count competes with the bucket's clients for its rate limit.
                Err(status) if status.code() == Code::ResourceExhausted && Instant::now() < retry_until => {
                    sleep(RETRY_PAUSE).await;
                }
                counted => return counted,
            }
        }
    };
    let request = CountBucketsRequest {
        bucket: bucket.to_owned(),
    };
    let mut reports = admin.call(COUNT, request, send).await?;
    let bar = output.progress(Some(1), PROGRESS);
    let mut counts = BucketCounts {
        buckets: BTreeMap::new(),
        last: CountBucketsResponse::default(),
    };
    while let Some(mut report) = reports
        .message()
        .await
        .map_err(|status| Failure::admin(COUNT, &status))?
    {
        bar.set_length(report.partitions.into());
        bar.set_position(report.counted.into());
        let buckets = std::mem::take(&mut report.buckets).into_iter();
        counts
            .buckets
            .extend(buckets.map(|bucket| (bucket.name.clone(), bucket)));
        counts.last = report;
    }
    bar.finish_and_clear();
    let CountBucketsResponse {
        counted,
        not_counted,
        partitions,
        ..
    } = counts.last;
    if counted + not_counted < partitions {
        return Err(Failure::new(
            COUNT,
            "the node stopped before it had counted all partitions; run the command again",
        ));
    }
    Ok(counts)
}

/// Counts all buckets or, if the caller does not administer the cluster, the buckets of `policies`. Returns
/// `None` if the caller may not count those either.
pub(super) async fn count_permitted(
    admin: &Admin,
    policies: &[Bucket],
    output: Output,
) -> Result<Option<BucketCounts>, Failure> {
    match count(admin, "", output).await {
        Err(failure) if failure.is_denied() => {}
        result => return result.map(Some),
    }
    let mut all = BucketCounts::default();
    for policy in policies {
        let counts = match count(admin, &policy.name, output).await {
            Err(failure) if failure.is_denied() => {
                output.note(&failure.line());
                return Ok(None);
            }
            result => result?,
        };
        all.buckets.extend(counts.buckets);
        if counts.last.not_counted >= all.last.not_counted {
            all.last = counts.last;
        }
    }
    Ok(Some(all))
}

impl BucketCounts {
    /// Returns caveats about the counts: uncounted partitions, and disk space still used by deleted keys.
    pub(super) fn caveats(&self) -> String {
        let CountBucketsResponse {
            not_counted,
            partitions,
            ..
        } = self.last;
        let uncounted = format!(
            "\n{not_counted} of {partitions} partitions are not counted: none of their members could count them"
        );
        let reclaim_note = format!("\n{}", self.reclaim_note());
        let any_deleted = self.buckets.values().any(|bucket| bucket.deleted > 0);
        [(not_counted > 0, uncounted), (any_deleted, reclaim_note)]
            .into_iter()
            .filter_map(|(applies, caveats)| applies.then_some(caveats))
            .collect()
    }

    /// Returns a note on when the disk space of deleted keys is reclaimed.
    fn reclaim_note(&self) -> String {
        match self.last.waits_for.as_slice() {
            [] => format!(
                "deleted keys take up disk space until all members have agreed to remove them, for at least {}",
                values::show_ttl(self.last.grace_ms)
            ),
            unreachable => format!(
                "deleted keys take up disk space until all members have agreed to remove them; these \
                 members do not answer: {}",
                unreachable.join(", ")
            ),
        }
    }
}

pub(super) async fn drop(global: &Global, options: &BucketDrop, output: Output) -> Result<ExitCode, Failure> {
    let (admin, _) = policies::list(global).await?;
    let client = connect::bulk_write_client(global, Route::Ring)
        .await?
        .with_bucket(&options.name);
    let before = count(&admin, &options.name, output).await?;
    let usage = before.buckets.get(&options.name).cloned().unwrap_or_default();
    if !options.yes {
        let size = values::size(usage.bytes);
        output.note(&format!(
            "bucket {:?} holds {} keys, {size}",
            options.name, usage.keys
        ));
    }
    let selection = format!("of bucket {:?}", options.name);
    let quorum = WriteOptions::default();
    let Some(deleted) = keys::remove(&client, "", &selection, options.yes, &quorum, output).await? else {
        return Ok(ExitCode::FAILURE);
    };
    let json = json!({
        "deleted": deleted, "bytes": usage.bytes, "waits_for": before.last.waits_for,
        "grace_ms": before.last.grace_ms,
    });
    output.print(&json, |_| {
        format!(
            "deleted {deleted} keys {selection}; its policy is kept\n{}",
            before.reclaim_note()
        )
    })?;
    Ok(ExitCode::SUCCESS)
}

//! The `import` command, which loads the records of files into a bucket.
//!
//! ```text
//!   input ──▶ sort ──▶ reduce ──▶ check ──▶ batches ──▶ store
//!   ╰───────── prepare: writes nothing ─────────╯
//! ```

mod batches;

mod conditional;

mod delete;

mod existing;

mod input;

mod keep;

pub(super) mod pace;

mod policy;

mod prepare;

pub(super) mod reduce;

mod siblings;

mod sort;

pub(super) mod store;

mod tally;

mod typed;

use std::{cell::Cell, process::ExitCode, time::Duration};

use dynamo_client::Error;
use futures::{StreamExt as _, stream};
use tokio::{
    sync::mpsc,
    task::{JoinError, spawn_blocking},
    time::{Instant, sleep_until},
};

pub(crate) use self::input::format_of;
use self::{
    batches::{Batch, batch_size, batches},
    pace::Pacer,
    prepare::{Prepared, REFUSED, prepare},
    sort::sort_failed,
    store::{Loader, Mode},
    tally::{Tally, describe_position},
};
use super::{progress::Progress, status, throttle::Throttle};
use crate::{
    cli::{Global, Import},
    connect::{self, Admin},
    failure::Failure,
    output::Output,
    values,
};

/// The default of the nodes' setting `limits.valueBytesMax`.
const DEFAULT_VALUE_BYTES_MAX: usize = 1 << 20;

pub(crate) async fn run(global: &Global, import: &Import, output: Output) -> Result<ExitCode, Failure> {
    let started_at = Instant::now();
    // Connect first, so that a wrong address does not waste the time of reading a large input.
    let client = if import.dry_run {
        None
    } else {
        Some(connect::bulk_write_client(global, import.route).await?)
    };
    let options = import.clone();
    let (prepared, mut tally) = spawn_blocking(move || prepare(&options, output))
        .await
        .map_err(|error| reader_failed(&error))??;
    // With --continue-on-error, oversized values fail one by one when they are written.
    if let Some(prepared) = prepared
        .as_ref()
        .filter(|_| import.dry_run || !import.continue_on_error)
    {
        Box::pin(check_value_size(global, import, prepared, output)).await?;
    }
    let Some(client) = client else {
        return tally.report_dry_run(output);
    };
    if let Some(prepared) = prepared {
        Box::pin(write(global, import, client, prepared, &mut tally, output)).await;
    }
    tally.report(import, started_at.elapsed(), output)
}

/// Fails if the input has a value that the cluster would reject as too large. Only a value above the default limit
/// costs a request for the cluster's limit. Warns if that request fails, as it does without admin access.
async fn check_value_size(
    global: &Global,
    import: &Import,
    prepared: &Prepared,
    output: Output,
) -> Result<(), Failure> {
    let (bytes, position) = prepared.largest_value;
    if bytes <= DEFAULT_VALUE_BYTES_MAX {
        return Ok(());
    }
    let status = async { status::request_status(Admin::connect_any(global).await?, true).await };
    let value = format!(
        "{}: a value has {bytes} bytes",
        describe_position(import, position)
    );
    match status.await.map_or(0, |status| status.value_bytes_max) {
        0 => output.note(&format!(
            "warning: {value}, which the cluster rejects unless its limits.valueBytesMax is above the default of \
             {DEFAULT_VALUE_BYTES_MAX}"
        )),
        limit if bytes as u64 > limit => {
            return Err(Failure::new(REFUSED, format!("{value}, but the cluster accepts at most {limit}")).hint(
                "nothing was written; raise limits.valueBytesMax, or pass --continue-on-error to skip such values",
            ));
        }
        _ => {}
    }
    Ok(())
}

fn reader_failed(error: &JoinError) -> Failure {
    Failure::new("cannot read the input", error.to_string())
}

/// Writes each key of the input, and counts the outcomes in `tally`.
async fn write(
    global: &Global,
    import: &Import,
    client: dynamo_client::Client,
    prepared: Prepared,
    tally: &mut Tally,
    output: Output,
) {
    let Prepared {
        mut sorted,
        now_ms,
        conversion_failures,
        ..
    } = prepared;
    let (send, receive) = mpsc::channel(1);
    let size = batch_size(import.rate);
    let reader = spawn_blocking(move || {
        batches(sorted.reduce(now_ms)?, size, |batch| {
            send.blocking_send(batch).is_ok()
        })
    });
    let is_stopped = Cell::new(false);
    let pacer = import.rate.map(|rate| Pacer::new(rate, Instant::now()));
    let incoming = stream::unfold((receive, pacer), |(mut receive, mut pacer)| {
        let is_stopped = &is_stopped;
        async move {
            // Stop reading, but let the batches in flight finish, so that the summary is accurate.
            if is_stopped.get() {
                return None;
            }
            let batch: Batch = receive.recv().await?;
            if let Some(pacer) = &mut pacer {
                sleep_until(pacer.schedule(batch.keys.len(), Instant::now())).await;
            }
            Some((batch, (receive, pacer)))
        }
    });
    let total = tally.input_keys;
    let progress = Progress::new(output, Some(total));
    let on_retry = |error: &Error, retry_timeout: Duration| {
        let reason = Failure::client("the cluster cannot store all records now", error);
        let retry_timeout = values::show_ttl(u64::try_from(retry_timeout.as_millis()).unwrap_or(u64::MAX));
        let text = format!(
            "{}; retrying at a lower rate, and giving up if nothing is stored for {retry_timeout}",
            reason.line()
        );
        progress.suspend(|output| output.note(&text));
    };
    let mode = match (import.overwrite, import.merge) {
        (true, _) => Mode::Overwrite,
        (false, true) => Mode::Merge,
        (false, false) => Mode::Keep,
    };
    let throttle = Throttle::new(import.concurrency, import.give_up_after);
    let mut loader = Loader::new(client, mode, throttle, &on_retry);
    loader.conversion_failures = Some(conversion_failures);
    loader.region_check = (!import.skip_region_check).then_some(global);
    let stored = incoming.map(|batch| {
        let loader = &loader;
        async move {
            let outcomes = Box::pin(loader.store(&batch.keys)).await;
            (batch, outcomes)
        }
    });
    let mut stored = Box::pin(stored.buffered(import.concurrency as usize));
    let (started_at, mut done) = (Instant::now(), 0);
    while let Some((batch, outcomes)) = stored.next().await {
        for (counts, outcome) in batch.counts.iter().zip(outcomes) {
            tally.count(import, counts, outcome, &progress);
            done += 1;
        }
        let remaining = started_at.elapsed().mul_f64((total - done) as f64 / done as f64);
        let remaining = indicatif::HumanDuration(remaining);
        progress.update(
            done,
            format!("writing: {done} of {total} keys, about {remaining} remaining"),
        );
        if tally.failed > 0 && !import.continue_on_error || loader.throttle.is_stuck() {
            is_stopped.set(true);
        }
        // The batches in flight would fail in the same way.
        if tally.fatal.is_some() {
            break;
        }
    }
    drop(stored);
    let result = match reader.await {
        Ok(result) => result.map_err(|error| sort_failed(&error)),
        Err(error) => Err(reader_failed(&error)),
    };
    tally.fatal = tally.fatal.take().or(result.err());
}

//! The `import` command, which loads the records of files into a bucket in batches.

mod batches;

mod deferred;

mod delete;

mod input;

mod keep;

mod order;

mod pace;

mod policy;

mod provenance;

mod siblings;

pub(super) mod store;

mod tally;

mod typed;

use std::{
    cell::{Cell, RefCell},
    io, iter,
    process::ExitCode,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use dynamo_client::Error;
use futures::{StreamExt as _, stream};
use indicatif::ProgressBar;
use tokio::{
    sync::{OnceCell, mpsc},
    task::{JoinError, spawn_blocking},
    time::{Instant, sleep_until},
};

pub(crate) use self::input::format_of;
use self::{
    batches::batch_size,
    deferred::{DeferredRecords, ResolvedRecord, spool_failed},
    input::{FileBatch, Inputs},
    order::KeyOrder,
    pace::Pacer,
    provenance::OWN_VALUES_MAX,
    store::{BucketType, Loader, Mode},
    tally::Tally,
};
use crate::{
    cli::{Global, Import},
    commands::throttle::Throttle,
    connect,
    failure::Failure,
    output::Output,
    values,
};

pub(crate) async fn run(global: &Global, import: &Import, output: Output) -> Result<ExitCode, Failure> {
    let reader_failed = |error: JoinError| Failure::new("cannot read the input", error.to_string());
    let options = import.clone();
    let inputs = spawn_blocking(|| Inputs::check(options))
        .await
        .map_err(reader_failed)??;
    let (read_bytes, remarks) = (Arc::clone(&inputs.read_bytes), inputs.remarks.clone());
    let client = connect::background_client(global, import.route).await?;
    let template = "{bar:30} {bytes}/{total_bytes} {msg} {elapsed} (eta {eta})";
    let bar = output.progress(inputs.size(), template);
    let (send, receive) = mpsc::channel(1);
    let reader = spawn_blocking(move || inputs.read_batches(|batch| send.blocking_send(batch).is_ok()));
    let started_at = Instant::now();
    let is_stopped = Cell::new(false);
    let pacer = import.rate.map(|rate| Pacer::new(rate, started_at));
    let incoming = stream::unfold((receive, pacer), |(mut receive, mut pacer)| {
        let is_stopped = &is_stopped;
        async move {
            // Stop reading, but let the batches in flight finish, so that the summary is accurate.
            if is_stopped.get() {
                return None;
            }
            let next: FileBatch = receive.recv().await?;
            if let Some(pacer) = &mut pacer {
                sleep_until(pacer.schedule(next.batch.records.len(), Instant::now())).await;
            }
            Some((next, (receive, pacer)))
        }
    });
    let on_retry = |error: &Error, retry_timeout: Duration| {
        let reason = Failure::client("the cluster cannot store all records now", error);
        let retry_timeout = values::show_ttl(u64::try_from(retry_timeout.as_millis()).unwrap_or(u64::MAX));
        let text = format!(
            "{}; retrying at a lower rate, and giving up if nothing is stored for {retry_timeout}",
            reason.line()
        );
        bar.suspend(|| output.note(&text));
    };
    let mode = match (import.overwrite, import.merge) {
        (true, _) => Mode::Overwrite,
        (false, true) => Mode::Merge,
        (false, false) => Mode::Keep,
    };
    let throttle = Throttle::new(import.concurrency, import.give_up_after);
    let mut loader = Loader::new(client, mode, throttle, &on_retry);
    loader.can_repeat_keys = true;
    loader.region_check = (!import.skip_region_check && connect::has_admin_address(global)).then_some(global);
    let bucket_type = OnceCell::new();
    let mut order = KeyOrder::default();
    let stored = incoming.map(|next| {
        let ticket = order.register(next.batch.records.iter().map(|(_, record)| &record.key));
        let (loader, bucket_type) = (&loader, &bucket_type);
        async move {
            ticket.wait().await;
            let records = next.batch.records.iter().map(|(_, record)| record);
            let outcomes = loader.store(records, bucket_type).await;
            (next, outcomes)
        }
    });
    let mut stored = Box::pin(stored.buffered(import.concurrency as usize));
    let mut tally = Tally::default();
    let mut deferred = DeferredRecords::new();
    while let Some((batch, outcomes)) = stored.next().await {
        if let Err(error) = deferred.add(batch.file, &batch.batch.records, &outcomes) {
            tally.fatal = Some(spool_failed(&error));
        }
        tally.add(import, &batch, outcomes, &bar, output);
        bar.set_position(read_bytes.load(Ordering::Relaxed));
        bar.set_message(format!("{} records", tally.stored));
        if tally.has_errors() && !import.continue_on_error || loader.throttle.is_stuck() {
            is_stopped.set(true);
        }
        // The batches in flight would fail in the same way.
        if tally.fatal.is_some() {
            is_stopped.set(true);
            break;
        }
    }
    drop(stored);
    // After an error the reader may be blocked on a terminal, so let it exit with the process.
    if !is_stopped.get() {
        tally.fatal = reader.await.map_err(reader_failed).flatten().err();
        tally.has_input_ended = tally.fatal.is_none();
    }
    let resolution = resolve_deferred(import, deferred, &loader, &bucket_type, &mut tally, &bar, output);
    if let Err(error) = Box::pin(resolution).await {
        tally.fatal.get_or_insert(spool_failed(&error));
    }
    if let Some(key) = tally.last_partial_key.take()
        && Box::pin(can_have_siblings(&loader, &key)).await
    {
        tally.count_partial_keys();
    }
    bar.finish_and_clear();
    for (message, count) in remarks.all() {
        output.note(&format!("{count} {message}"));
    }
    if loader.provenance.is_full() && tally.expired > 0 {
        output.note(&format!(
            "warning: after the first {OWN_VALUES_MAX} records, a key whose last record had expired may have \
             kept an earlier record"
        ));
    }
    if mode == Mode::Keep && loader.provenance.is_full() && tally.has_kept_keys() {
        output.note(&format!(
            "warning: keys that were stored after the first {OWN_VALUES_MAX} records count as existing keys, \
             so their later records were not applied"
        ));
    }
    tally.report(import, started_at.elapsed(), output)
}

/// Returns true unless `key` is known to have a CRDT value, or to be in an `lww` bucket.
async fn can_have_siblings(loader: &Loader<'_>, key: &Bytes) -> bool {
    let Some(Ok(found)) = loader.read(&[key]).await.pop() else {
        return true;
    };
    found.typed.is_none() && !loader.is_lww().await.unwrap_or(false)
}

/// Counts the deferred records, and stores those that extend an expiry. Fails if their buffer is unreadable.
async fn resolve_deferred(
    import: &Import,
    deferred: DeferredRecords,
    loader: &Loader<'_>,
    bucket_type: &BucketType,
    tally: &mut Tally,
    bar: &ProgressBar,
    output: Output,
) -> io::Result<()> {
    loader.provenance.on_input_ended();
    let mut reader = deferred.into_reader()?;
    let is_stopped = Cell::new(!tally.has_input_ended);
    let pacer = &RefCell::new(import.rate.map(|rate| Pacer::new(rate, Instant::now())));
    let batches = iter::from_fn(|| {
        reader
            .next_batch(batch_size(import.rate), is_stopped.get())
            .transpose()
    });
    let results = stream::iter(batches).map(|batch| async move {
        let mut batch: Vec<ResolvedRecord> = batch?;
        let (records, slots): (Vec<_>, Vec<_>) = batch
            .iter_mut()
            .filter(|entry| entry.outcome.is_none())
            .map(|entry| (&entry.record, &mut entry.outcome))
            .unzip();
        if !records.is_empty() {
            let start = pacer
                .borrow_mut()
                .as_mut()
                .map(|pacer| pacer.schedule(records.len(), Instant::now()));
            if let Some(start) = start {
                sleep_until(start).await;
            }
            let outcomes = loader.store(records.into_iter(), bucket_type).await;
            for (slot, outcome) in slots.into_iter().zip(outcomes) {
                *slot = Some(outcome);
            }
        }
        io::Result::Ok(batch)
    });
    let mut results = Box::pin(results.buffered(import.concurrency as usize));
    while let Some(batch) = results.next().await {
        for entry in batch? {
            if let Some(outcome) = entry.outcome {
                tally.count(import, entry.position, &entry.record, outcome, bar, output);
            }
        }
        bar.set_message(format!("{} records", tally.stored));
        if tally.fatal.is_some() || loader.throttle.is_stuck() {
            is_stopped.set(true);
        }
    }
    Ok(())
}

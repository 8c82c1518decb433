//! Background work: hints, exchanges, recovery, reaping, and building hash trees. Paper: §6.5.
//!
//! ```text
//!   rebuild   trees of partitions from their records            after a start
//!             and the index of listings                         where it is not whole
//!   hints     to their owners (§4.6)                            at an interval, and when a member is back
//!   recovery  of a store that lost writes, pulling only         until it is whole
//!   transfer  of partitions that this node gains or loses       while the ring changes
//!   exchange  of partitions with their other primaries (§4.7)   each pair once per interval × (N - 1)
//!   refetch   damaged records, from the other primaries         as they are found
//!   checks    of primaries that gets did not ask (§5)           soon after these gets, without a gate
//!   reap      tombstones and long histories, if all agree       each partition once per interval
//! ```
//!
//! All tasks but `checks` wait at one gate. It opens as far as the 99th percentile of client requests allows.
//! `reap` may also bypass the gate in proportion to the rate of deletes and expiring writes.

use std::{sync::Arc, time::Duration};

use dynamo_core::{entropy::schedule, types::MemberId};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    clock,
    node::Node,
    rollback::copies,
    storage::{ScanLimit, writer::has_room},
};

pub(crate) mod backup;

mod bulk;

pub(crate) mod checks;

pub(crate) mod exchange;

pub(crate) mod hints;

pub(crate) mod reap;

pub(crate) mod recovery;

pub(crate) mod refetch;

mod rot;

pub(crate) mod salvage;

pub(crate) mod transition;

pub(crate) use dynamo_core::admission::Task;

/// How long a task waits after it has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Reading records in a row and hashing them costs less than moving them.
const RECORDS_PER_OPERATION: usize = 8;
/// Records that go into a tree at a time, while writes wait.
const FOLD_LIMIT: ScanLimit = ScanLimit {
    entries: 256,
    bytes: 1 << 20,
};

/// Records whose entries go into the index of listings at a time.
const INDEX_LIMIT: ScanLimit = ScanLimit {
    entries: 1024,
    bytes: 4 << 20,
};

/// Starts all tasks; they end with `shutdown`.
pub(crate) fn start(node: &Arc<Node>, tracker: &TaskTracker, shutdown: &CancellationToken) {
    let spawn = |task: std::pin::Pin<Box<dyn Future<Output = ()> + Send>>| {
        tracker.spawn(shutdown.clone().run_until_cancelled_owned(task));
    };
    spawn(Box::pin(rebuild_loop(Arc::clone(node))));
    spawn(Box::pin(index_loop(Arc::clone(node))));
    spawn(Box::pin(hints_loop(Arc::clone(node))));
    spawn(Box::pin(recovery_loop(Arc::clone(node))));
    spawn(Box::pin(exchange_loop(Arc::clone(node))));
    spawn(Box::pin(transition::steps(Arc::clone(node))));
    for _ in 0..transition::PULLS {
        spawn(Box::pin(transition::pull_gained_partitions(Arc::clone(node))));
    }
    spawn(Box::pin(transition::strays(Arc::clone(node))));
    spawn(Box::pin(reap::run(Arc::clone(node))));
    spawn(Box::pin(refetch::serve(Arc::clone(node))));
    spawn(Box::pin(checks::serve(Arc::clone(node))));
    spawn(Box::pin(copies::compare(Arc::clone(node))));
}

/// Until a task that had nothing to do looks again.
async fn idle(node: &Node) {
    tokio::time::sleep(clock::until_next(node.tick())).await;
}

async fn rebuild_loop(node: Arc<Node>) {
    loop {
        node.upkeep.wait_turn(Task::Rebuild, 0, 0).await;
        match node
            .records
            .trees
            .fold_next(&node.records.writer, FOLD_LIMIT)
            .await
        {
            Ok(Some(folded)) => {
                let background = &node.upkeep;
                background
                    .wait_turn(Task::Rebuild, (folded.records / RECORDS_PER_OPERATION) as u32, 0)
                    .await;
            }
            Ok(None) => idle(&node).await,
            Err(error) => {
                tracing::warn!(%error, "cannot make a Merkle tree");
                rot::met(&node, &error).await;
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Ends once the index is whole: the writer keeps it so.
async fn index_loop(node: Arc<Node>) {
    let least = node.config.storage.free_bytes_min;
    loop {
        node.upkeep.wait_turn(Task::Rebuild, 0, 0).await;
        if !has_room(&*node.records.store, least, INDEX_LIMIT.bytes as u64) {
            tokio::time::sleep(RETRY_PAUSE).await;
            continue;
        }
        match node
            .records
            .index
            .build_next(&node.records.store, &node.records.writer, INDEX_LIMIT)
            .await
        {
            Ok(Some(records)) => {
                let operations = records / RECORDS_PER_OPERATION;
                node.upkeep.wait_turn(Task::Rebuild, operations as u32, 0).await;
            }
            Ok(None) => return,
            Err(error) => {
                tracing::warn!(%error, "cannot go on with the index of listings");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Hints for members that answer are not left lying: a member may have been put aside for a moment only, and by another node.
async fn hints_loop(node: Arc<Node>) {
    let interval = Duration::from_millis(node.config.background.hints_interval_ms);
    loop {
        let all = hints::deliver(&node).await;
        let pause = if all { node.tick().min(interval) } else { interval };
        tokio::select! {
            () = node.upkeep.hints_due() => {}
            () = tokio::time::sleep(clock::until_next(pause)) => {}
        }
    }
}

async fn recovery_loop(node: Arc<Node>) {
    loop {
        if !recovery::step(&node).await {
            idle(&node).await;
        }
    }
}

async fn exchange_loop(node: Arc<Node>) {
    loop {
        node.upkeep.wait_turn(Task::Exchange, 0, 0).await;
        let now_ms = clock::monotonic_ms();
        // Recovery pulls what a suspect store lacks.
        let due = (!node.trust.is_suspect_anywhere())
            .then(|| {
                let reachable = |member: &MemberId| node.peers.reachable(member);
                node.upkeep
                    .with_schedule(|schedule| schedule.next(now_ms, &reachable))
            })
            .flatten();
        let Some(due) = due else {
            tokio::time::sleep(clock::until_next(node.exchange_tick())).await;
            continue;
        };
        let report = exchange::run(&node, Task::Exchange, due.partition, &due.peer, schedule::MODE).await;
        let finished = report.is_some_and(|report| report.finished);
        let ended_ms = clock::monotonic_ms();
        node.upkeep.with_schedule(|schedule| {
            schedule.ended(&due, now_ms, finished, ended_ms, clock::random_u64());
        });
    }
}

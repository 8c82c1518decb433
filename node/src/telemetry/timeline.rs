//! Measures what one client request waits for, so that a slow request can be explained without tracing.
//!
//! The API runs each request [in the scope](Timeline::scope) of its timeline. Lower layers call [`wait_for`],
//! which does nothing outside a client request.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use dynamo_core::types::MemberId;
use dynamo_proto::admin::ReplicaWait;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum number of members in a timeline: the replicas of the largest replication factor.
const MEMBERS_MAX: usize = 7;

tokio::task_local! {
    static CURRENT: Timeline;
}

/// The waits of one request. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Timeline(Arc<Mutex<Waits>>);

/// Something that a request waits for.
#[derive(Clone, Copy)]
pub(crate) enum WaitCause<'a> {
    /// Other requests: the bucket's share of the node, its rate limit, or a per-key lock.
    Queue,
    /// The local store.
    Disk,
    Member(&'a MemberId),
}

/// A wait in progress, which ends when this guard is dropped.
pub(crate) struct TimedWait {
    timeline: Timeline,
    index: usize,
}

#[derive(Default)]
struct Waits {
    /// The queue, the disk, and then the members in the order of `members`.
    totals: [WaitTotal; FIRST_MEMBER + MEMBERS_MAX],
    members: [Option<MemberId>; MEMBERS_MAX],
}

const QUEUE: usize = 0;
const DISK: usize = 1;
const FIRST_MEMBER: usize = 2;

/// The time during which at least one wait for a cause was in progress.
#[derive(Default, Clone, Copy)]
struct WaitTotal {
    finished_us: u32,
    since: Option<Instant>,
    in_progress: u16,
    has_failed: bool,
}

impl WaitTotal {
    fn elapsed(&self) -> Duration {
        let current = self.since.map_or(Duration::ZERO, |since| since.elapsed());
        Duration::from_micros(self.finished_us.into()) + current
    }
}

impl Timeline {
    /// Attributes the waits of `future` to this timeline.
    pub(crate) fn scope<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), future)
    }

    pub(crate) fn queue_time(&self) -> Duration {
        self.0.lock().totals[QUEUE].elapsed()
    }

    pub(crate) fn disk_time(&self) -> Duration {
        self.0.lock().totals[DISK].elapsed()
    }

    /// Returns the time spent on each member, slowest first.
    pub(crate) fn members(&self) -> Vec<ReplicaWait> {
        let waits = self.0.lock();
        let totals = waits.members.iter().flatten().zip(&waits.totals[FIRST_MEMBER..]);
        let mut members: Vec<_> = totals
            .map(|(member, total)| ReplicaWait {
                member_id: member.to_string(),
                wait_us: total.elapsed().as_micros() as u64,
                outcome: match (total.has_failed, total.since) {
                    (true, _) => "failed",
                    (false, Some(_)) => "pending",
                    (false, None) => "ok",
                }
                .to_owned(),
            })
            .collect();
        members.sort_by_key(|member| Reverse(member.wait_us));
        members
    }

    /// Starts a wait. Returns `None` if the timeline cannot track another member or wait.
    pub(crate) fn begin(&self, cause: WaitCause<'_>) -> Option<TimedWait> {
        let mut waits = self.0.lock();
        let index = match cause {
            WaitCause::Queue => QUEUE,
            WaitCause::Disk => DISK,
            WaitCause::Member(member) => {
                let mut slots = waits.members.iter_mut();
                FIRST_MEMBER + slots.position(|slot| slot.get_or_insert_with(|| member.clone()) == member)?
            }
        };
        let total = &mut waits.totals[index];
        total.in_progress = total.in_progress.checked_add(1)?;
        total.since.get_or_insert_with(Instant::now);
        let timeline = self.clone();
        Some(TimedWait { timeline, index })
    }
}

/// Starts a wait of the current client request, if there is one.
pub(crate) fn wait_for(cause: WaitCause<'_>) -> Option<TimedWait> {
    CURRENT.try_with(|timeline| timeline.begin(cause)).ok()?
}

/// Attaches the current request's timeline to a future that will run in a separate task.
pub(crate) fn inherit<F: Future>(future: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(CURRENT.try_with(Timeline::clone).unwrap_or_default(), future)
}

impl TimedWait {
    /// Ends the wait, and records that the awaited call failed.
    pub(crate) fn fail(self) {
        self.timeline.0.lock().totals[self.index].has_failed = true;
    }
}

impl Drop for TimedWait {
    fn drop(&mut self) {
        let total = &mut self.timeline.0.lock().totals[self.index];
        total.in_progress -= 1;
        if total.in_progress == 0 {
            total.finished_us = u32::try_from(total.elapsed().as_micros()).unwrap_or(u32::MAX);
            total.since = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn overlapping_waits_count_once_and_unfinished_waits_are_pending() {
        let [fast, broken, frozen] = ["fast", "broken", "frozen"].map(|id| MemberId::new(id).unwrap());
        let timeline = Timeline::default();
        let request = async {
            let [fast, broken, frozen] = [&fast, &broken, &frozen].map(|id| wait_for(WaitCause::Member(id)));
            let first = wait_for(WaitCause::Disk);
            advance(MS).await;
            let second = wait_for(WaitCause::Disk);
            drop((first, fast));
            advance(2 * MS).await;
            drop(second);
            broken.unwrap().fail();
            let queued = inherit(async {
                let _wait = wait_for(WaitCause::Queue);
                advance(4 * MS).await;
            });
            tokio::spawn(queued).await.unwrap();
            frozen
        };
        let _frozen = timeline.scope(request).await;
        assert_eq!((timeline.disk_time(), timeline.queue_time()), (3 * MS, 4 * MS));
        let members = timeline.members().into_iter();
        let members: Vec<_> = members
            .map(|wait| format!("{} {} {}", wait.member_id, wait.wait_us, wait.outcome))
            .collect();
        assert_eq!(
            members,
            ["frozen 7000 pending", "broken 3000 failed", "fast 1000 ok"]
        );
        assert!(wait_for(WaitCause::Disk).is_none(), "outside the scope");
    }
}

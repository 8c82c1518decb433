//! Accounts for every client write in the notification queues, as a queued key or as a gap, and counts the
//! pulls from third regions. The replication watermark of the other regions relies on this.

use std::sync::{Arc, atomic::Ordering::SeqCst};

use dynamo_storage::DataKey;

use super::{Regions, RemoteRegion};

/// A write's number in the queue of each region. Dropping it leaves the write to anti-entropy, so it must
/// outlive the write's requests to the replicas.
#[derive(Default)]
pub(crate) struct PendingNotification(Vec<(Arc<RemoteRegion>, u64)>);

impl Drop for PendingNotification {
    fn drop(&mut self) {
        for (link, number) in &self.0 {
            link.queue.lock().abandon(*number);
        }
    }
}

/// A pull whose records are being stored. Holds the links to all regions except the pull's source.
pub(crate) struct PullGuard(Vec<Arc<RemoteRegion>>);

impl Drop for PullGuard {
    fn drop(&mut self) {
        for link in &self.0 {
            link.progress.lock().third_pulls_running -= 1;
        }
    }
}

impl Regions {
    /// Registers a pull from `source`. The guard must outlive the requests that store its records.
    pub(crate) fn begin_pull(&self, source: &RemoteRegion) -> PullGuard {
        let links = self.links_except(source);
        for link in &links {
            let mut progress = link.progress.lock();
            progress.third_pulls_begun += 1;
            progress.third_pulls_running += 1;
        }
        PullGuard(links)
    }

    /// Registers a client's write. Must be called before the write is sent to any replica.
    pub(crate) fn begin_write(&self) -> PendingNotification {
        let reserve = |link: &Arc<RemoteRegion>| (Arc::clone(link), link.queue.lock().reserve());
        PendingNotification(self.links.load().iter().map(reserve).collect())
    }

    /// Queues the notifications of a write that is readable in the local store. Pulled records are never
    /// passed here, so nothing loops.
    pub(crate) fn on_write_stored(&self, mut pending: PendingNotification, key: &DataKey) {
        for link in self.links.load().iter() {
            let reserved = pending.0.iter().position(|(other, _)| Arc::ptr_eq(other, link));
            let number = reserved.map(|index| pending.0.swap_remove(index).1);
            link.enqueue(number, key);
        }
    }

    /// Makes all other regions run anti-entropy with this one.
    pub(crate) fn add_gap(&self) {
        for link in self.links.load().iter() {
            link.queue.lock().add_gap();
        }
    }

    /// Starts to count the writes of `members` as gaps, because another region cannot read their queues.
    /// Forgets the members that `is_member` rejects.
    pub(crate) fn watch_absent(&self, members: &[String], is_member: impl Fn(&str) -> bool) {
        let mut absent = self.absent_members.lock();
        absent.retain(|member| is_member(member));
        let known_count = absent.len();
        absent.extend(members.iter().cloned());
        self.has_absent_members.store(!absent.is_empty(), SeqCst);
        if absent.len() > known_count {
            self.add_gap();
        }
    }

    /// Records that this node has stored a write that `coordinator` sent. Must be called before the response.
    pub(crate) fn on_replica_write(&self, coordinator: &str) {
        if self.has_absent_members.load(SeqCst) {
            let mut absent = self.absent_members.lock();
            if absent.remove(coordinator) {
                self.add_gap();
            }
        }
    }
}

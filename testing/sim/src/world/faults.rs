//! Injects faults and ends them.

use std::rc::Rc;

use dynamo_core::{admission::Task, bucket::limits::BucketLimits, types::ClusterId};
use dynamo_proto::v1::{PutRequest, request::Request};
use dynamo_storage::writer::free_bytes_min;
use futures::future::join_all;

use super::{World, admin::pause_task, members::TargetMembers};
use crate::{
    NodeIx,
    host::{
        self,
        disk::{DISK_BYTES, DiskFaults},
        net::{self, LinkFault},
    },
    nemesis::{Fault, RULES},
    oracle::{computer, member},
};

impl World {
    /// Injects a fault, and returns when the fault has ended.
    pub(crate) async fn inject(self: &Rc<Self>, fault: Fault) {
        tracing::info!("FAULT {fault:?}");
        let involves = |node| move |from, to| from == node || to == node;
        match fault {
            Fault::Kill(node, ms) => self.take_down(node, false, ms).await,
            Fault::PowerLoss(node, ms) => self.take_down(node, true, ms).await,
            Fault::PowerLossAll(ms) => {
                join_all((0..self.knobs.nodes).map(|node| self.take_down(node, true, ms))).await;
            }
            Fault::Stop(node, ms) => self.stop(node, ms).await,
            Fault::Pause(node, ms) => {
                self.pause(node, ms);
                self.wait_unless_healed(ms).await;
                self.pause(node, 0);
            }
            Fault::Rolling(first, ms) => self.run_rolling_outage(first, ms).await,
            Fault::RollingRestart(first, ms) => self.restart_all_members(first, ms).await,
            Fault::Firewall(bits, is_outbound, ms) => {
                let is_inside = |node: NodeIx| bits >> node & 1 == 1;
                self.apply_link_fault(LinkFault::Refuse, ms, |from, to| {
                    is_inside(from) == is_outbound && is_inside(to) != is_outbound
                })
                .await;
            }
            Fault::FirewallWithin(bits, ms) => {
                let is_inside = |node: NodeIx| bits >> node & 1 == 1;
                self.apply_link_fault(LinkFault::Refuse, ms, |from, to| is_inside(from) && is_inside(to))
                    .await;
            }
            Fault::DnsDown(ms) => {
                host::dns::set_failing((0..self.knobs.nodes).map(computer));
                self.wait_unless_healed(ms).await;
                host::dns::set_failing([]);
            }
            Fault::StaleDns(node, ms) => self.restart_at_new_ip(node, ms).await,
            Fault::CutOffAndDeclareDead(bits, random, ms) => {
                self.cut_off_and_declare_dead(bits, random, ms).await;
            }
            Fault::Netsplit(side, ms) => {
                self.apply_link_fault(LinkFault::Cut, ms, |from, to| {
                    (side >> from ^ side >> to) & 1 == 1
                })
                .await;
            }
            Fault::OneWay(node, is_outbound, ms) => {
                self.apply_link_fault(LinkFault::Cut, ms, |from, to| {
                    node == if is_outbound { from } else { to }
                })
                .await;
            }
            Fault::Clog(node, ms) => {
                self.apply_link_fault(LinkFault::Hold, ms, |from, _| from == node)
                    .await;
            }
            Fault::SlowLink(node, by_ms, ms) => {
                self.apply_link_fault(LinkFault::Slow(by_ms), ms, involves(node))
                    .await;
            }
            Fault::HoldGossip(node, ms) => {
                self.apply_link_fault(LinkFault::HoldGossip, ms, involves(node))
                    .await;
            }
            Fault::HoldOwnGossip(node, bits, ms) => {
                self.apply_link_fault(LinkFault::HoldOwnGossip, ms, |from, to| {
                    from == node && bits >> to & 1 == 1
                })
                .await;
            }
            Fault::Limits(node, requests_per_second, storage_bytes, ms) => {
                let limits = BucketLimits {
                    requests_per_second,
                    storage_bytes,
                };
                self.limit_buckets(node, limits, ms).await;
            }
            Fault::Gossip(node) => {
                self.set_buckets(node, self.knobs.n, self.knobs.r, self.knobs.w)
                    .await;
            }
            Fault::HoldReplication(node, bits, ms) => {
                self.apply_link_fault(LinkFault::HoldReplicas, ms, |from, to| {
                    from == node && bits >> to & 1 == 1
                })
                .await;
            }
            Fault::DiskStall(node, ms) => {
                let until_ms = host::now_ms() + ms;
                self.update_disk_faults(node, |disk| disk.stalled_until_ms = until_ms);
            }
            Fault::SlowDisk(node, by_ms, ms) => {
                self.update_disk_faults(node, |disk| disk.write_ms += by_ms);
                self.wait_unless_healed(ms).await;
                self.update_disk_faults(node, |disk| disk.write_ms -= by_ms);
            }
            Fault::DiskFull(node, ms) => self.fill_disk(node, 0, ms).await,
            Fault::DiskNearlyFull(node, ms) => {
                self.fill_disk(node, free_bytes_min(DISK_BYTES) - 1, ms).await;
            }
            Fault::FailSync(node) => {
                self.volume(node).data.faults().fail_sync = true;
                self.wait_unless_healed(u64::MAX).await;
                self.volume(node).data.faults().fail_sync = false;
            }
            Fault::ReadError(node, ms) => {
                self.volume(node).data.faults().read_errors = true;
                self.wait_unless_healed(ms).await;
                self.volume(node).data.faults().read_errors = false;
            }
            Fault::Corrupt(node, random) => self.corrupt(node, random),
            Fault::WipeDisk(node, ms) => self.wipe_disk(node, false, ms).await,
            Fault::LoseDisk(node, ms) => self.wipe_disk(node, true, ms).await,
            Fault::RollBackDisk(node, back_ms, ms) => self.roll_back_disk(node, back_ms, ms).await,
            Fault::RollBackDisks(apart_ms, ms) => self.roll_back_all_disks(apart_ms, ms).await,
            Fault::ReviveRemoved(node, back_ms) => self.revive_removed_member(node, back_ms).await,
            Fault::Copies(bits, can_reach_cluster, ms) => {
                self.start_copies(bits, can_reach_cluster, ms).await;
            }
            Fault::ClockStep(..) if self.disk_rolled_back.get() => self.skip_fault(),
            Fault::ClockStep(node, by_ms) => self.step_clock(node, by_ms),
            Fault::ClockDrift(node, rate) => host::set_clock_rate(computer(node), rate),
            Fault::Commit(node, random) => self.commit(node, TargetMembers::Random(random)).await,
            Fault::Members(node, bits) => self.commit(node, TargetMembers::Exactly(bits)).await,
            Fault::DeclareDead(node, random, back_ms) => self.fail_permanently(node, random, back_ms).await,
            Fault::SwapAddresses(first_node, second_node, ms) => {
                futures::join!(
                    self.redirect(first_node, second_node, ms),
                    self.redirect(second_node, first_node, ms)
                );
            }
            Fault::ForeignNode(node, ms) => self.redirect_to_foreign_node(node, ms).await,
            Fault::PauseTask(node, task, ms) => {
                futures::join!(
                    pause_task(node, Task::ALL[task], true),
                    self.wait_unless_healed(ms)
                );
                pause_task(node, Task::ALL[task], false).await;
            }
            Fault::Replicas(n) => self.change_policies(None, Some(n)).await,
            Fault::RaiseW(node, w) => {
                if !self.set_buckets(node, self.knobs.n, self.knobs.r, w).await {
                    self.skip_fault();
                }
            }
            Fault::Rule(index) => self.change_policies(Some(RULES[index]), None).await,
            Fault::Backup(pause_ms) => drop(self.back_up(pause_ms).await),
            Fault::Restore(backup, pause_ms) => self.restore(backup, pause_ms).await,
            Fault::CancelRestore => self.restore(0, 0).await,
            Fault::OlderRelease(node, ms) => self.downgrade_temporarily(node, ms).await,
            Fault::NextRelease(bits, ms) => self.install_next_release(bits, ms).await,
            Fault::FinishUpgrade(node) => self.finish_upgrade(node).await,
            Fault::Status(node) => self.check_status(node).await,
            Fault::CutRegions(ms) => self.apply_region_fault(LinkFault::Cut, None, ms).await,
            Fault::CutRegionPair(region, ms) => self.cut_region_pair(region, ms).await,
            Fault::RefuseRegion(region, ms) => {
                self.apply_region_fault(LinkFault::Refuse, Some(region), ms).await;
            }
            Fault::StaggeredRestart(node, ms) => self.restart_region_staggered(node, ms).await,
            Fault::ClogRegion(region, ms) => self.apply_region_fault(LinkFault::Hold, Some(region), ms).await,
            Fault::SlowRegions(by_ms, ms) => self.apply_region_fault(LinkFault::Slow(by_ms), None, ms).await,
            Fault::DelayResponses(node, ms) => {
                self.oracle().stats.delayed_connections += net::delay_responses(computer(node), ms);
            }
            Fault::RegionOutage(region, ms) => {
                join_all(
                    self.knobs
                        .nodes_of(region)
                        .map(|node| self.take_down(node, true, ms)),
                )
                .await;
            }
            Fault::Unlist(region, ms) => self.unlist_other_region(region, ms).await,
            Fault::RollBackRegion(region, back_ms, ms) => self.roll_back_region(region, back_ms, ms).await,
            Fault::ReplaceRegion(region, unlinks) => Box::pin(self.replace_region(region, unlinks)).await,
            Fault::RestoreRecentSnapshot(region, is_cold, age_ms) => {
                self.restore_recent_snapshot(region, is_cold, age_ms).await;
            }
            Fault::EditPolicy(node, changes_ttl) => drop(self.edit_policy(node, changes_ttl).await),
            Fault::DoublePartitions(region) => self.double_partitions(region).await,
            Fault::PutKeys(region, per_s, count) => self.put_keys(region, per_s, count).await,
            Fault::DeleteKeys(read_region, write_region) => self.delete_keys(read_region, write_region).await,
            Fault::LinkStatus(region) => self.record_link_state(region).await,
        }
        tracing::info!("FAULT ENDED {fault:?}");
    }

    fn step_clock(&self, node: NodeIx, by_ms: i64) {
        self.clock_stepped.set(true);
        host::step_clock(computer(node), by_ms);
        let (knobs, region) = (&self.knobs, self.knobs.region_of(node));
        let skew_ms = |node: NodeIx| host::clock_skew_ms(computer(node)).unsigned_abs();
        let mut skews_ms: Vec<u64> = knobs.nodes_of(region).map(skew_ms).collect();
        skews_ms.sort_unstable();
        let smallest_ring = if knobs.ring_changes + knobs.dead > 0 {
            knobs.n as usize
        } else {
            knobs.initial_members(region).len()
        };
        let oracle = &mut self.oracle();
        oracle.majority_skew_ms = oracle
            .majority_skew_ms
            .max(skews_ms[skews_ms.len() - smallest_ring.div_ceil(2)]);
    }

    /// Records that a fault was skipped.
    pub(super) fn skip_fault(&self) {
        tracing::info!("FAULT SKIPPED");
        self.oracle().stats.faults_skipped += 1;
    }

    /// Kills a node's process, or cuts its power, and prevents its restart. Returns false if another fault
    /// already holds the node down.
    pub(super) fn crash(&self, node: NodeIx, is_power_loss: bool) -> bool {
        if std::mem::replace(&mut self.process(node).held_down, true) {
            return false;
        }
        if is_power_loss {
            host::power_off(computer(node));
            for store in self.volume(node).stores() {
                store.lose_power();
            }
        } else {
            host::kill(computer(node));
        }
        true
    }

    pub(super) async fn restart_after(self: &Rc<Self>, node: NodeIx, ms: u64) {
        self.wait_unless_healed(ms).await;
        self.process(node).held_down = false;
        self.start(node);
    }

    fn pause(&self, node: NodeIx, ms: u64) {
        if !host::is_running(computer(node)) {
            return self.skip_fault();
        }
        let stable_since_ms = &mut self.process(node).stable_since_ms;
        *stable_since_ms = stable_since_ms.map(|_| host::now_ms() + ms);
        host::pause(computer(node), ms);
    }

    async fn take_down(self: &Rc<Self>, node: NodeIx, is_power_loss: bool, ms: u64) {
        if self.crash(node, is_power_loss) {
            self.restart_after(node, ms).await;
        }
    }

    pub(super) async fn stop(self: &Rc<Self>, node: NodeIx, ms: u64) {
        if !std::mem::replace(&mut self.process(node).held_down, true) {
            self.process(node).stable_since_ms = None;
            self.process(node).stop.notify_one();
            self.restart_after(node, ms).await;
        }
    }

    /// Applies a fault for `ms` to each directed link between nodes for which `is_affected` returns true.
    pub(super) async fn apply_link_fault(
        &self,
        fault: LinkFault,
        ms: u64,
        is_affected: impl Fn(NodeIx, NodeIx) -> bool,
    ) {
        let nodes = 0..self.knobs.nodes;
        let all_links = nodes
            .clone()
            .flat_map(|from| nodes.clone().map(move |to| (from, to)));
        let links: Vec<_> = all_links
            .filter(|(from, to)| from != to && is_affected(*from, *to))
            .collect();
        for (from, to) in &links {
            net::add_link_fault(computer(*from), computer(*to), fault);
        }
        self.wait_unless_healed(ms).await;
        for (from, to) in links {
            net::remove_link_fault(computer(from), computer(to), fault);
        }
    }

    fn update_disk_faults(&self, node: NodeIx, change: impl Fn(&mut DiskFaults)) {
        for store in self.volume(node).stores() {
            change(&mut store.faults());
        }
    }

    async fn fill_disk(&self, node: NodeIx, free_bytes: u64, ms: u64) {
        self.update_disk_faults(node, |disk| disk.free_bytes = Some(free_bytes));
        self.wait_unless_healed(ms).await;
        self.update_disk_faults(node, |disk| disk.free_bytes = None);
    }

    /// Points the address of `node` to the node `to` for `ms`.
    async fn redirect(&self, node: NodeIx, to: NodeIx, ms: u64) {
        let point_to = |to| {
            host::dns::redirect_ip(computer(node), computer(to));
            net::redirect(&member(node), computer(to));
        };
        point_to(to);
        self.wait_unless_healed(ms).await;
        point_to(node);
    }

    /// Points a node's address to a node of another cluster. That cluster's ring has the same member ids and
    /// addresses, so the foreign node replicates its writes to this cluster's nodes.
    async fn redirect_to_foreign_node(self: &Rc<Self>, node: NodeIx, ms: u64) {
        let Ok(foreign_node) = self.add_node(&format!("n{node}-of-others")) else {
            return self.skip_fault();
        };
        self.oracle().foreign_nodes.insert(foreign_node);
        self.start(foreign_node);
        let writes = async {
            self.create_cluster(foreign_node, node, ClusterId([9; 16]))
                .await
                .ok()?;
            for key in (0..self.knobs.keys).cycle() {
                let storage_key = self.oracle().keys.get(key).storage_key.clone();
                let put = PutRequest {
                    bucket: storage_key.bucket().to_owned(),
                    key: storage_key.key(),
                    value: "of another cluster".into(),
                    ..PutRequest::default()
                };
                let _ = futures::join!(
                    self.streams.send(foreign_node, Request::Put(put), 100, 100),
                    host::sleep(100)
                );
            }
            Some(())
        };
        tokio::select! {
            biased;
            () = self.redirect(node, foreign_node, ms) => {}
            () = async { writes.await; std::future::pending().await } => {}
        }
        host::kill(computer(foreign_node));
    }
}

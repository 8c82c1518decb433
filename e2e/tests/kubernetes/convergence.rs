//! Replicas of the lab cluster converge after a zone outage, and anti-entropy restores lost records.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use dynamo_e2e::{
    cluster::is_ready,
    lab::{Admin, Lab, local_digest, preference_list},
    loader::{Loader, RECORDS_PATH},
    records,
    wait::{self, PollResult},
};
use dynamo_proto::{admin as pb, fault::DropKeyRequest};
use futures::TryStreamExt as _;
use tokio::time::Instant;

use crate::{ANTI_ENTROPY_S, Suite, data, log_progress, outages, seconds};

/// Duration of the zone outage.
const OUTAGE_S: u64 = 10;
/// Number of records in the anti-entropy test. `DROPPED_REPLICAS` of them lose a replica.
const LOADED_RECORDS: usize = 10_000;
const DROPPED_REPLICAS: usize = 100;

/// Both pods of a zone are killed under load and stay down. No operation fails. After the pods return, hints
/// are delivered and all replicas converge.
pub(crate) async fn losing_all_pods_of_a_zone_fails_no_request_and_replicas_converge(
    suite: &Suite,
) -> anyhow::Result<()> {
    let lab = Lab::new(&suite.cluster);
    let members = lab.members().await?;
    let zones: Vec<&String> = members.values().collect();
    let (lost_zone, load_zone) = (zones[zones.len() - 1], zones[0]);
    let victims: Vec<&str> = members
        .iter()
        .filter(|(_, zone)| *zone == lost_zone)
        .map(|(member, _)| member.as_str())
        .collect();
    ensure!(lost_zone != load_zone && victims.len() == 2, "{members:?}");
    let args = ["steady", "--bucket", "zone-pods"];
    let loader = Loader::start(&lab.cluster, &suite.image, "zone-pods", load_zone, &args).await?;
    loader.wait_for_progress(2, seconds(60)).await?;
    let start_time = Instant::now();
    lab.stop(&victims).await?;
    let outage = wait::assert_holds("the zone stays down", start_time + seconds(OUTAGE_S), || async {
        let up = lab
            .cluster
            .pods()
            .await?
            .iter()
            .filter(|pod| is_ready(pod))
            .count();
        ensure!(up == 4, "{up} members are ready");
        Ok(())
    })
    .await;
    lab.resume(&victims).await?;
    outage?;
    log_progress(&format!(
        "the pods of {lost_zone} are back {:.1} s after they were killed",
        start_time.elapsed().as_secs_f64()
    ));
    let lines = loader.stop("zone-pods", seconds(90)).await?;
    outages::check_load_report(&lines, None)?;
    lab.wait_for_handoff_and_recovery().await?;
    let (_forward, client) = lab.client(members.keys().next().context("no members")?).await?;
    let keys: Vec<_> = client
        .with_bucket("zone-pods")
        .list_keys("")
        .try_collect()
        .await?;
    let keys: Vec<String> = keys
        .iter()
        .map(|key| String::from_utf8_lossy(key).into_owned())
        .collect();
    ensure!(keys.len() > 100, "only {} keys", keys.len());
    lab.wait_for_convergence("zone-pods", &keys, true).await?;
    log_progress(&format!(
        "no hints left; all replicas of {} keys equal",
        keys.len()
    ));
    Ok(())
}

/// Some of 10,000 keys silently lose a replica. Anti-entropy restores those replicas and transfers almost
/// nothing else.
pub(crate) async fn anti_entropy_repairs_lost_replicas_among_ten_thousand_keys(
    suite: &Suite,
) -> anyhow::Result<()> {
    let lab = Lab::new(&suite.cluster);
    let first = LOADED_RECORDS.to_string();
    let args = [
        "load",
        "--file",
        RECORDS_PATH,
        "--bucket",
        "trees",
        "--first",
        &first,
    ];
    let loader = Loader::start(&lab.cluster, &suite.image, "trees", "", &args).await?;
    data::check_all_verified(&loader.wait_for_completion(seconds(180)).await?, LOADED_RECORDS)?;
    lab.wait_for_handoff_and_recovery().await?;
    let (_, records) = records::collect().await?;
    let step = LOADED_RECORDS / DROPPED_REPLICAS;
    let keys = records
        .into_iter()
        .take(LOADED_RECORDS)
        .step_by(step)
        .map(|record| record.key);
    let keys: Vec<String> = keys.collect();
    // Let anti-entropy finish with the initial load, so that those transfers are not counted.
    lab.wait_for_convergence("trees", &keys, true).await?;
    let members = lab.members().await?;
    wait_for_anti_entropy_idle(&lab, &members).await?;

    let admins = lab.admins(members.keys()).await?;
    set_anti_entropy_paused(&admins, true).await?;
    let before = total_transferred(&lab, &members).await?;
    drop_replicas(&lab, &admins, &keys).await?;
    let start_time = Instant::now();
    set_anti_entropy_paused(&admins, false).await?;
    lab.wait_for_convergence("trees", &keys, true).await?;
    let elapsed_s = start_time.elapsed().as_secs_f64();
    let (dropped, transferred) = (keys.len(), total_transferred(&lab, &members).await? - before);
    log_progress(&format!(
        "{dropped} of {LOADED_RECORDS} keys lost a replica; all converged after {elapsed_s:.1} s at an interval of {ANTI_ENTROPY_S} s; \
         {transferred} records were transferred"
    ));
    // Each node receives only the records that it lacks, once.
    let transferred_max = (dropped + dropped / 20) as u64;
    ensure!(
        (dropped as u64..=transferred_max).contains(&transferred),
        "{transferred} records were transferred for {dropped} dropped replicas"
    );
    Ok(())
}

/// Drops one replica of each key, rotating through the first, second and third primary.
async fn drop_replicas(lab: &Lab, admins: &BTreeMap<String, Admin>, keys: &[String]) -> anyhow::Result<()> {
    let mut hooks = BTreeMap::new();
    for member in admins.keys() {
        hooks.insert(member, lab.faults(member).await?);
    }
    let any_admin = admins.values().next().context("no members")?;
    for (number, key) in keys.iter().enumerate() {
        let list = preference_list(any_admin, "trees", key).await?;
        let victim = &list[number % 3].member_id;
        let (_, faults) = hooks
            .get_mut(victim)
            .context("a primary is not a member of the lab")?;
        let request = DropKeyRequest {
            bucket: "trees".into(),
            key: key.clone().into_bytes().into(),
        };
        let was_present = faults.drop_key(request).await?.into_inner().dropped;
        let is_present = local_digest(&admins[victim], "trees", key).await?.is_some();
        ensure!(
            was_present && !is_present,
            "{victim} had {key}: {was_present}, and has it: {is_present}"
        );
    }
    Ok(())
}

async fn set_anti_entropy_paused(admins: &BTreeMap<String, Admin>, paused: bool) -> anyhow::Result<()> {
    for (_, admin) in admins.values() {
        let request = pb::PauseTaskRequest {
            name: "exchange".into(),
            paused,
        };
        admin.clone().pause_task(request).await?;
    }
    Ok(())
}

/// Waits until anti-entropy has transferred nothing for 1.5 times as long as it takes to compare every pair
/// of replicas.
async fn wait_for_anti_entropy_idle(lab: &Lab, members: &BTreeMap<String, String>) -> anyhow::Result<()> {
    let quiet = seconds(3 * u64::from(ANTI_ENTROPY_S));
    let last = std::cell::Cell::new((0, Instant::now()));
    wait::until("anti-entropy is idle", seconds(60), || async {
        let now = total_transferred(lab, members).await?;
        let (before, since) = last.get();
        if now != before {
            last.set((now, Instant::now()));
        } else if since.elapsed() >= quiet {
            return Ok(PollResult::Done(()));
        }
        Ok(PollResult::NotYet(format!("{now} records transferred")))
    })
    .await
}

async fn total_transferred(lab: &Lab, members: &BTreeMap<String, String>) -> anyhow::Result<u64> {
    let mut sum = 0;
    for member in members.keys() {
        sum += lab.anti_entropy_records(member).await?;
    }
    Ok(sum)
}

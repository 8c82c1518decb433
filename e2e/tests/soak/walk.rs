//! Membership churn: rescales the cluster repeatedly, often before the previous change has finished, while
//! killing pods.

use std::time::{Duration, Instant};

use dynamo_e2e::{
    lab::{Lab, MEMBERS},
    wait::seconds,
    writers::Chance,
};
use kube::ResourceExt as _;

use crate::told;

/// Minimum number of members: the replication factor.
const LEAST: u64 = 3;
/// The test waits for one in this many changes to finish, so that some changes start from a stable ring.
const WAITED_FOR: u64 = 4;
/// Timeout for a change, including the time for killed pods to return.
const LONGEST_S: u64 = 300;

/// Changes the number of members at random times. Ends with the original size and a Ready DynamoCluster.
pub(crate) async fn walk(lab: &Lab, changes: u64, seed: u64) -> anyhow::Result<()> {
    let mut chance = Chance(seed ^ 0x5ca1e);
    let (began, mut members, mut killed) = (Instant::now(), MEMBERS as u64, 0);
    for change in 1..=changes {
        // Pick any size other than the current one.
        let step = 1 + chance.below(MEMBERS as u64 - LEAST);
        members = LEAST + (members - LEAST + step) % (MEMBERS as u64 - LEAST + 1);
        lab.scale(members as usize).await?;
        let pause = Duration::from_millis(500 + chance.below(12_000));
        let kills = chance.below(2) == 0;
        let after = pause.mul_f64(if kills { 0.5 } else { 1.0 });
        // A pause of random length, not a wait for a condition.
        tokio::time::sleep(after).await;
        let mut victim = String::new();
        if kills {
            let pods = lab.cluster.members().await?;
            victim = pods[chance.below(pods.len() as u64) as usize].name_any();
            lab.kill(&[&victim]).await?;
            killed += 1;
            // The second half of the random pause.
            tokio::time::sleep(after).await;
        }
        told(&format!(
            "{:>5.0} s: change {change}, {members} members wanted{}",
            began.elapsed().as_secs_f64(),
            if kills {
                format!("; kill of {victim}")
            } else {
                String::new()
            },
        ));
        if chance.below(WAITED_FOR) == 0 {
            lab.has(members as usize, seconds(LONGEST_S)).await?;
        }
    }
    lab.scale(MEMBERS).await?;
    lab.has(MEMBERS, seconds(LONGEST_S)).await?;
    lab.all_serve().await?;
    told(&format!(
        "{changes} changes of the number of members and {killed} kills in {:.0} s",
        began.elapsed().as_secs_f64()
    ));
    Ok(())
}

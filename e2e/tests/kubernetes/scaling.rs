//! Scale-in and scale-out under load.

use anyhow::Context as _;
use dynamo_e2e::{lab::Lab, loader::Loader};
use tokio::time::Instant;

use crate::{Suite, log_progress, outages, seconds};

/// Deadline of an operation. Scaling itself does not block clients, but pod starts and volume deletions can
/// stall the host that all Kubernetes nodes share for longer than the two-second deadline of the zone loss
/// tests.
const DEADLINE_S: u64 = 5;

/// Scales from six members to three and back with `kubectl scale`, while a client writes and reads. No
/// operation fails and no acknowledged write is lost.
pub(crate) async fn scale_in_and_scale_out_under_load_fail_no_request(suite: &Suite) -> anyhow::Result<()> {
    let lab = Lab::new(&suite.cluster);
    lab.wait_until_all_ready().await?;
    let zones: Vec<String> = lab.members().await?.into_values().collect();
    let zone = zones.first().context("the lab has no members")?;
    let deadline = DEADLINE_S.to_string();
    let args = ["steady", "--deadline-s", &deadline, "--bucket", "elastic"];
    let loader = Loader::start(&lab.cluster, &suite.image, "elastic", zone, &args).await?;
    loader.wait_for_progress(5, seconds(60)).await?;
    for members in [3, 6] {
        let start_time = Instant::now();
        lab.scale(members).await?;
        lab.wait_for_size(members, seconds(120)).await?;
        log_progress(&format!(
            "{members} members {:.1} s after the edit",
            start_time.elapsed().as_secs_f64()
        ));
    }
    let lines = loader.stop("elastic", seconds(90)).await?;
    outages::check_load_report(&lines, None)
}

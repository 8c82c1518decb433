//! The `finish-upgrade` command, which confirms that the cluster will never be downgraded.

use dynamo_core::formats::FORMATS_MIN;
use dynamo_proto::admin::{FinishUpgradeRequest, admin_client::AdminClient};
use serde_json::json;

use crate::{
    cli::{Global, admin::FinishUpgrade},
    connect::Admin,
    failure::Failure,
    output::Output,
};

const ATTEMPTED: &str = "cannot finish the upgrade";

pub(crate) async fn finish(global: &Global, options: &FinishUpgrade, output: Output) -> Result<(), Failure> {
    let admin = Admin::connect_any(global).await?;
    let call = async |dry_run| {
        let send = |mut stub: AdminClient<_>, request| async move { stub.finish_upgrade(request).await };
        let reply = admin
            .call(ATTEMPTED, FinishUpgradeRequest { dry_run }, send)
            .await?;
        if reply.formats < FORMATS_MIN {
            return Err(Failure::older_release(ATTEMPTED));
        }
        Ok(reply)
    };
    // A dry run first, because a node that is too old would irreversibly finish the upgrade to its own release.
    let mut reply = call(true).await?;
    if options.yes {
        reply = call(false).await?;
    }
    let finished = reply.was_finished || options.yes;
    let json = json!({
        "release": reply.release, "finished": finished, "was_finished": reply.was_finished,
        "unreached": reply.unreached,
    });
    output.print(&json, |_| {
        let release = &reply.release;
        if reply.was_finished {
            return format!("the upgrade to release {release} was finished before");
        }
        if !options.yes {
            return format!(
                "all members run release {release} or a newer one\nnothing was changed: pass --yes to finish the upgrade; after that, no \
                 node can go back to an older release"
            );
        }
        let mut text = format!("the upgrade to release {release} is finished");
        if !reply.unreached.is_empty() {
            text.push_str("\nnot reached, but will be updated by gossip: ");
            text.push_str(&reply.unreached.join(", "));
        }
        text
    })
}

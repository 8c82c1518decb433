//! Asks members for their status.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dynamo_core::types::MemberId;
use dynamo_proto::admin::StatusResponse;
use futures::future::join_all;

use crate::{admin::status, node::Node};

/// What a member says of itself, or why it says nothing. Its release may not know the question.
pub(crate) type MemberAnswer = Result<Option<StatusResponse>, String>;

/// Asks all of them at the same time. A member that takes longer than `patience` gives no answer.
pub(crate) async fn ask(
    node: &Arc<Node>,
    members: impl IntoIterator<Item = MemberId>,
    patience: Duration,
) -> BTreeMap<MemberId, MemberAnswer> {
    let asked = members.into_iter().map(|member| async move {
        let answer = ask_one(node, &member, patience).await;
        (member, answer)
    });
    join_all(asked).await.into_iter().collect()
}

/// Members that cannot be reached are not asked: the failure detector looks after those.
async fn ask_one(node: &Arc<Node>, member: &MemberId, patience: Duration) -> MemberAnswer {
    if node.membership.me().is_some_and(|me| me.member == *member) {
        return Ok(Some(status::of(node)));
    }
    if let Some(error) = node.peers.last_error(member) {
        return Err(error);
    }
    match node.membership.to(member) {
        Some(to) => node.peers.see(&to, patience).await,
        None => Err("its address is not known yet".to_owned()),
    }
}

//! Finds the members that hold up a ring change. A member that the change waits for may itself wait for its
//! source, so all members are checked.

use std::fmt;

use dynamo_core::health::{Condition, Conditions, Use};
use dynamo_proto::{
    admin::{PeerInfo, StatusResponse, TransitionResponse},
    health,
};
use serde_json::{Value, json};

use crate::{
    commands::{fan_out, status::request_status},
    connect::Admin,
};

/// A member's reason for holding up a ring change.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Obstacle {
    pub(super) member: String,
    /// `None` if the member does not respond.
    condition: Option<Condition>,
    pub(super) message: String,
}

impl Obstacle {
    pub(super) fn is_full_disk(&self) -> bool {
        self.condition == Some(Condition::DiskFull)
    }

    pub(super) fn json(&self) -> Value {
        let condition = self.condition.map_or("Unreachable", Condition::name);
        json!({ "member": self.member, "condition": condition, "message": self.message })
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.condition {
            None => "does not respond",
            Some(Condition::DiskFull) => "is out of disk space",
            Some(_) => "holds up the change",
        };
        write!(formatter, "{} {state}: {}", self.member, self.message)?;
        if self
            .condition
            .is_some_and(|condition| Conditions::from(condition).is_down())
        {
            formatter.write_str(
                ". To continue without it, stop it and declare it dead (`dynamoctl change commit --help`)",
            )?;
        }
        Ok(())
    }
}

/// Returns the obstacles that the node at `admin` and its peers report. Returns none if that node fails.
pub(super) async fn find(admin: &Admin, transition: &TransitionResponse) -> Vec<Obstacle> {
    let (peers, own) = tokio::join!(
        fan_out::peers_with_statuses(admin),
        request_status(admin.clone(), true)
    );
    let (Ok(peers), Ok(own)) = (peers, own) else {
        return Vec::new();
    };
    let others = peers.peers.iter().filter(|peer| peer.member_id != own.member_id);
    let others = others.flat_map(|peer| of_peer(peer, transition));
    of_member(&own, transition).into_iter().chain(others).collect()
}

fn of_peer(peer: &PeerInfo, transition: &TransitionResponse) -> Vec<Obstacle> {
    match &peer.status {
        Some(status) => of_member(status, transition),
        None if transition.waits_for.contains(&peer.member_id) => vec![Obstacle {
            member: peer.member_id.clone(),
            condition: None,
            message:
                "start it or check its firewall, or declare it dead if it is permanently lost (`dynamoctl change commit \
                 --help`)"
                    .to_owned(),
        }],
        None => Vec::new(),
    }
}

fn of_member(status: &StatusResponse, transition: &TransitionResponse) -> Vec<Obstacle> {
    let mut relevant = Use::Transfer.blockers();
    if transition.waits_for.contains(&status.member_id) {
        relevant = relevant.union(Use::AddData.blockers());
    }
    let conditions = health::conditions(status);
    let obstacles = conditions.iter().filter_map(|reported| {
        let condition = Condition::parse(&reported.name).filter(|condition| relevant.contains(*condition))?;
        Some(Obstacle {
            member: status.member_id.clone(),
            condition: Some(condition),
            message: reported.message.clone(),
        })
    });
    obstacles.collect()
}

#[cfg(test)]
mod tests {
    use dynamo_proto::admin::{MemberCondition, MemberHealth};

    use super::*;

    #[test]
    fn unreadable_source_is_an_obstacle_and_a_full_member_only_if_the_change_waits_for_it() {
        let transition = TransitionResponse {
            waits_for: vec!["n3".to_owned()],
            ..TransitionResponse::default()
        };
        let lines = |member: &str, name: Option<&str>| {
            let status = name.map(|name| StatusResponse {
                member_id: member.to_owned(),
                health: Some(MemberHealth {
                    conditions: vec![MemberCondition {
                        name: name.to_owned(),
                        message: "cause".to_owned(),
                    }],
                }),
                ..StatusResponse::default()
            });
            let peer = PeerInfo {
                member_id: member.to_owned(),
                status,
                ..PeerInfo::default()
            };
            let obstacles = of_peer(&peer, &transition);
            obstacles.iter().map(ToString::to_string).collect::<String>()
        };
        assert_eq!(
            lines("n2", Some("DiskUnreadable")),
            "n2 holds up the change: cause"
        );
        assert_eq!(lines("n3", Some("DiskFull")), "n3 is out of disk space: cause");
        assert!(lines("n2", Some("DiskStalled")).contains("stop it and declare it dead"));
        assert!(lines("n3", None).starts_with("n3 does not respond"));
        for (member, name) in [("n2", Some("DiskFull")), ("n3", Some("Joining")), ("n2", None)] {
            assert_eq!(lines(member, name), "");
        }
    }
}

//! A steady cluster is read whole every half minute. In between only its members are asked how they are: the
//! API server tells by itself when something changes there.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use dynamo_proto::admin as pb;
use futures::future::join_all;
use kube::{
    ResourceExt as _,
    runtime::{controller::Action, reflector::ObjectRef},
};
use tokio::time::Instant;

use super::{Context, ReconcileError, WHILE_STEADY, observe::Observed, reconcile};
use crate::{
    admin::{Admin, Credentials, NodeReport},
    crd::DynamoCluster,
};

/// How long what was read counts. Nobody tells of changed Secrets and keys, nor of an event that got lost.
const COUNTS: Duration = Duration::from_secs(30);

/// What steady clusters looked like when they were last read.
#[derive(Default)]
pub struct Looks(Mutex<HashMap<ObjectRef<DynamoCluster>, Look>>);

#[derive(Default)]
struct Look {
    /// Events about its objects until now.
    events: u64,
    /// `None` if it has to be read.
    steady: Option<Arc<Steady>>,
}

/// What a pass saw that found nothing to do.
struct Steady {
    uid: Option<String>,
    generation: Option<i64>,
    annotations: BTreeMap<String, String>,
    k8s_nodes: u64,
    members: Vec<(IpAddr, NodeReport)>,
    credentials: Option<Arc<Credentials>>,
    read: Instant,
}

impl Looks {
    fn all(&self) -> MutexGuard<'_, HashMap<ObjectRef<DynamoCluster>, Look>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Something has happened to an object of the cluster.
    pub fn heard(&self, cluster: &ObjectRef<DynamoCluster>) {
        let mut all = self.all();
        let look = all.entry(cluster.clone()).or_default();
        look.events += 1;
        look.steady = None;
    }

    /// How many events there were: a pass that began before an event does not know of it.
    pub(super) fn events(&self, cluster: &DynamoCluster) -> u64 {
        let all = self.all();
        all.get(&ObjectRef::from_obj(cluster))
            .map_or(0, |look| look.events)
    }

    /// A pass that began after the given number of `events` found a steady cluster.
    pub(super) fn steady(
        &self,
        cluster: &DynamoCluster,
        observed: &Observed,
        k8s_nodes: Option<u64>,
        events: u64,
    ) {
        let members = observed.pods.iter().map(|(name, pod)| {
            let answer = observed.answers.get(name)?.as_ref().ok()?;
            Some((pod.ip?, lasting(answer.clone())))
        });
        let (Some(members), Some(k8s_nodes)) = (members.collect(), k8s_nodes) else {
            return;
        };
        let mut all = self.all();
        let look = all.entry(ObjectRef::from_obj(cluster)).or_default();
        if look.events == events {
            look.steady = Some(Arc::new(Steady {
                uid: cluster.uid(),
                generation: cluster.metadata.generation,
                annotations: cluster.annotations().clone(),
                k8s_nodes,
                members,
                credentials: observed.credentials.clone(),
                read: Instant::now(),
            }));
        }
    }
}

/// Without what changes with every write or second, and matters only to a change of the ring or to people.
fn lasting(report: NodeReport) -> NodeReport {
    let availability = report.availability.map(|word| pb::Availability {
        partitions: word.partitions,
        unreadable: word.unreadable,
        unwritable: word.unwritable,
        command: word.command,
        degraded: word.degraded,
        stuck: word.stuck,
        ..pb::Availability::default()
    });
    NodeReport {
        data_bytes: 0,
        availability,
        ..report
    }
}

/// One look at a cluster: a pass, unless it is steady, and its members say what they said before.
///
/// # Errors
/// See [`reconcile`].
pub async fn look<A: Admin>(
    cached: Arc<DynamoCluster>,
    context: Arc<Context<A>>,
) -> Result<Action, ReconcileError> {
    if is_as_before(&cached, &context).await {
        return Ok(Action::requeue(WHILE_STEADY));
    }
    reconcile(cached, context).await
}

async fn is_as_before<A: Admin>(cached: &DynamoCluster, context: &Context<A>) -> bool {
    let steady = {
        let all = context.looks.all();
        all.get(&ObjectRef::from_obj(cached))
            .and_then(|look| look.steady.clone())
    };
    let Some(steady) = steady else { return false };
    let same = steady.read.elapsed() < COUNTS
        && steady.uid == cached.uid()
        && steady.generation == cached.metadata.generation
        && steady.annotations == *cached.annotations()
        && cached.metadata.deletion_timestamp.is_none()
        && context.k8s_nodes.version() == Some(steady.k8s_nodes);
    if !same {
        return false;
    }
    let admin = &context.admin.with(steady.credentials.clone());
    let asked = steady.members.iter().map(|(ip, before)| async move {
        let answer = admin.status(*ip).await;
        answer.is_ok_and(|report| lasting(report) == *before)
    });
    join_all(asked).await.into_iter().all(|same| same)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Else a cluster with a countdown in it would be read whole every few seconds.
    #[test]
    fn a_countdown_is_no_news_and_a_lost_partition_is() {
        let report = |unreadable, remaining_ms| {
            let word = pb::Availability {
                unreadable,
                remaining_ms,
                sentence: format!("{remaining_ms:?} left"),
                ..pb::Availability::default()
            };
            lasting(NodeReport {
                availability: Some(word),
                ..crate::controller::tests::unassigned()
            })
        };
        assert_eq!(report(0, Some(1)), report(0, Some(2)));
        assert_ne!(report(0, None), report(1, None));
    }
}

//! The stepwise migration from plaintext to TLS and back. No I/O.
//!
//! ```text
//!            from clients   from nodes   to nodes
//! (plain)    plaintext      plaintext    plaintext   no certificate directory
//! accept     both           both         plaintext
//! dial       both           both         TLS
//! guard      both           TLS          TLS
//! require    TLS            TLS          TLS
//! ```
//!
//! Only adjacent steps are guaranteed to interoperate. The members may therefore be spread over two adjacent
//! steps, but never over three.

use dynamo_tls::nodes::TlsStep;

use crate::{
    controller::{
        model::{
            cluster::ValidatedCluster,
            observed::Observed,
            tls::{TlsMigration, WrittenTlsState},
        },
        names,
    },
    crd::{DynamoCluster, DynamoClusterSpec, Tls},
};

/// Seconds that clients may need to reconnect after all nodes were down.
const RECONNECT_GRACE_S: i64 = 60;

/// The observed TLS state of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberTlsState {
    /// True if the pod mounts the certificate directory and its node supports TLS. `None` while the member
    /// has no pod.
    pub mounted: Option<bool>,
    /// The revision (content hash) of the nodes' Secret and the TLS migration step that the member reports as
    /// loaded. `None` without such a report.
    pub loaded: Option<(String, TlsStep)>,
}

/// The observed TLS state of a cluster.
#[derive(Clone, Debug, Default)]
pub struct ObservedTls {
    /// The revision and TLS migration step that the operator last wrote to the nodes' Secret. `None` if that
    /// Secret is missing or invalid.
    pub written: Option<WrittenTlsState>,
    /// For each member, whether it mounts the certificates and which TLS migration step it has loaded.
    pub members: Vec<MemberTlsState>,
    /// For each StatefulSet, whether its pod template mounts the certificate directory.
    pub templates: Vec<bool>,
    /// True if no pod is running or being created, so all members will read the Secret afresh when they
    /// start.
    pub idle: bool,
    /// True if plaintext clients are connecting or may not have reconnected yet, and the user has not allowed
    /// locking them out.
    pub plaintext: bool,
    /// The TLS migration step according to the DynamoCluster's status. It is the fallback if the nodes'
    /// Secret is lost and no member reports its step.
    pub last: Option<TlsStep>,
}

impl ObservedTls {
    /// Derives the progress of a cluster's TLS migration from its Secrets, pods, StatefulSets and node
    /// reports.
    pub fn from_observed(source: &DynamoCluster, cluster: &ValidatedCluster, observed: &Observed) -> Self {
        let member_state = |id: String| {
            let report = observed
                .reports
                .get(&id)
                .and_then(|response| response.as_ref().ok());
            let own = report.filter(|report| report.member_id == id || report.member_id.is_empty());
            let loaded = own
                .and_then(|report| report.security.as_ref())
                .and_then(|security| Some((security.revision.clone(), TlsStep::from_name(&security.step)?)));
            // A node that is too old for TLS uses plaintext regardless of its pod's mounts.
            let supports_tls = !observed.without_tls_support.contains(&id);
            MemberTlsState {
                mounted: observed
                    .pods
                    .get(&id)
                    .map(|pod| pod.mounts_certificates && supports_tls),
                loaded,
            }
        };
        let sets = &observed.stateful_sets;
        let reports = observed.reports.values().flatten();
        let mut reports = reports.filter_map(|report| report.security.as_ref());
        let has_plaintext_clients = reports.any(|member_state| {
            member_state.plaintext_connections > 0 || !member_state.plaintext_clients.is_empty()
        });
        let annotations = source.metadata.annotations.as_ref();
        let refuse_plaintext = annotations.and_then(|annotations| annotations.get(names::REFUSE_PLAINTEXT));
        let ready = observed.pods.values().filter_map(|pod| pod.ready_since);
        let uptime = ready.min().map(|since| observed.at.duration_since(since));
        let may_reconnect = uptime.is_some_and(|uptime| uptime.as_secs() < RECONNECT_GRACE_S);
        let status = source.status.as_ref();
        let status = status.and_then(|status| status.security.as_ref());
        let last = status.and_then(|status| match TlsStep::from_name(&status.step)? {
            // The status reports both `dial` and `guard` as `dial`. If no member is pending, no node uses
            // plaintext with other nodes.
            TlsStep::Dial if status.waits_for.is_empty() => Some(TlsStep::Guard),
            step => Some(step).filter(|step| *step == TlsStep::Require),
        });
        Self {
            written: observed
                .secrets
                .as_ref()
                .and_then(|tls_secrets| tls_secrets.written_state(&cluster.name)),
            members: cluster
                .members()
                .map(|member| member_state(member.id()))
                .collect(),
            templates: sets.values().map(|set| set.mounts_certificates).collect(),
            idle: observed.pods.is_empty() && sets.values().all(|set| set.members == 0),
            plaintext: (has_plaintext_clients || may_reconnect)
                && refuse_plaintext.is_none_or(|text| text != "true"),
            last,
        }
    }
}

/// Returns the TLS migration step at which the cluster satisfies `spec.security.tls`, or `None` if the spec
/// requests plaintext.
pub fn goal(spec: &DynamoClusterSpec) -> Option<TlsStep> {
    match spec.security.as_ref()?.tls? {
        Tls::Disabled => None,
        Tls::Optional => Some(TlsStep::Guard),
        Tls::Required => Some(TlsStep::Require),
    }
}

/// Returns the TLS migration step that the nodes should be at now, on the way to `goal` (`None` for
/// plaintext). The migration advances only after all members have loaded the current step. Returns `None` if
/// the cluster does not use TLS, or no longer does.
pub fn next(goal: Option<TlsStep>, current: &ObservedTls) -> Option<TlsMigration> {
    let ObservedTls {
        written,
        members,
        templates,
        idle,
        plaintext,
        last,
    } = current;
    let mounted = templates.contains(&true) || members.iter().any(|member| member.mounted == Some(true));
    if goal.is_none() && (*idle || !mounted) {
        return None;
    }
    let target = goal.unwrap_or(TlsStep::Accept);
    if *idle {
        return Some(TlsMigration {
            step: target,
            previous_step: None,
            mount: true,
            propagated: true,
        });
    }
    let has_loaded = |member: &MemberTlsState, written: &WrittenTlsState| {
        member
            .loaded
            .as_ref()
            .is_some_and(|(revision, _)| *revision == written.revision)
    };
    let propagated = written
        .as_ref()
        .is_some_and(|written| members.iter().all(|member| has_loaded(member, written)));
    let (step, before) = match written {
        None => reconstruct_steps(members, templates, *last),
        Some(written) => {
            // Do not lock out plaintext clients.
            let is_held = *plaintext && target == TlsStep::Require && written.step < target;
            let step_towards = step_towards(written.step, if is_held { TlsStep::Guard } else { target });
            // Going back to the step at which some members still are is always safe. A rollout therefore
            // cannot get stuck halfway if certificates or clients turn out not to be ready.
            let is_rollback = step_towards < written.step && written.previous_step == Some(step_towards);
            if step_towards != written.step && (propagated || is_rollback) {
                (step_towards, Some(written.step))
            } else {
                // Once all members have confirmed the step, none is at the previous step.
                (written.step, written.previous_step.filter(|_| !propagated))
            }
        }
    };
    // A node without the certificate directory can only communicate with peers that use plaintext.
    let all_use_plaintext = written.as_ref().is_some_and(|written| {
        let mut others = members.iter().filter(|member| member.mounted != Some(false));
        written.step == TlsStep::Accept
            && (written.previous_step != Some(TlsStep::Dial)
                || others.all(|member| has_loaded(member, written)))
    });
    let mount = goal.is_some() || !(all_use_plaintext || templates.contains(&false));
    Some(TlsMigration {
        step,
        previous_step: before,
        mount,
        propagated,
    })
}

fn step_towards(step: TlsStep, target: TlsStep) -> TlsStep {
    match step {
        _ if step == target => step,
        TlsStep::Accept => TlsStep::Dial,
        TlsStep::Dial if target < step => TlsStep::Accept,
        TlsStep::Dial | TlsStep::Require => TlsStep::Guard,
        TlsStep::Guard if target < step => TlsStep::Dial,
        TlsStep::Guard => TlsStep::Require,
    }
}

/// Reconstructs the current and previous TLS migration step after the nodes' Secret was lost. `templates` has
/// one entry per StatefulSet, which is true if its pods mount the certificates.
///
/// Returns `accept` if some members have no certificates yet. Otherwise returns the highest step that a
/// member reports. If no member reports one, for example because the operator's own Secrets were lost too,
/// falls back to `last`, so that plaintext stays locked out, and then to `dial`, which interoperates with
/// both adjacent steps.
fn reconstruct_steps(
    members: &[MemberTlsState],
    templates: &[bool],
    last: Option<TlsStep>,
) -> (TlsStep, Option<TlsStep>) {
    if templates.contains(&false) || members.iter().any(|member| member.mounted == Some(false)) {
        return (TlsStep::Accept, None);
    }
    let loaded = members.iter().filter_map(|member| member.loaded.as_ref());
    let step = loaded
        .map(|(_, step)| *step)
        .max()
        .or(last)
        .unwrap_or(TlsStep::Dial);
    // An unresponsive node may be one step ahead.
    (step, (step == TlsStep::Accept).then_some(TlsStep::Dial))
}

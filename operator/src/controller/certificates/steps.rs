//! Pure: the way from plaintext to TLS and back, one step at a time.
//!
//! ```text
//!            takes of clients   takes of nodes   speaks to nodes
//! (plain)    plaintext          plaintext        plaintext         has no folder of certificates
//! accept     both               both             plaintext
//! dial       both               both             TLS
//! guard      both               TLS              TLS               older releases take it for `dial`
//! require    TLS                TLS              TLS
//! ```
//!
//! Neighbours in this table understand each other, others need not. So members may be at two steps that are
//! neighbours, and never at three.

pub use dynamo_tls::nodes::TlsStep;

use crate::{
    controller::{names, observe::Observed, validate::ValidatedCluster},
    crd::{DynamoCluster, DynamoClusterSpec, Tls},
};

/// Clients that lost all nodes at once are back after this long.
const AWAY_S: i64 = 60;

/// What is written for the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// Names the content. No two steps are written with the same one.
    pub revision: String,
    /// The step that all are to take.
    pub step: TlsStep,
    /// The step that members may still be at which have not said that they know this one.
    pub before: Option<TlsStep>,
}

/// What is known of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Told {
    /// Its pod has the folder of certificates, and its node knows what that is. `None` while it has no pod.
    pub mounted: Option<bool>,
    /// Revision and step of what it has taken over.
    pub taken: Option<(String, TlsStep)>,
}

/// Where a cluster is on its way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Way {
    /// The step that the nodes are to take.
    pub step: TlsStep,
    /// See [`Written`].
    pub before: Option<TlsStep>,
    /// New pods get the folder.
    pub mount: bool,
    /// Every member has taken over all that is written, or none runs.
    pub spread: bool,
}

/// What there is of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Present {
    /// What is written for the nodes.
    pub written: Option<Written>,
    /// Every member.
    pub members: Vec<Told>,
    /// Of each StatefulSet, whether its new pods get the folder.
    pub templates: Vec<bool>,
    /// No pod runs, or is being made: whatever members knew, they will read again.
    pub idle: bool,
    /// Clients come without TLS, or may not be back yet, and nobody has said that they may be shut out.
    pub plaintext: bool,
    /// The step that counts if the Secret is gone and no member says where it is, by the status.
    pub last: Option<TlsStep>,
}

impl Present {
    /// As it was observed.
    pub fn of(source: &DynamoCluster, cluster: &ValidatedCluster, observed: &Observed) -> Self {
        let told = |id: String| {
            let report = observed.answers.get(&id).and_then(|answer| answer.as_ref().ok());
            let own = report.filter(|report| report.member_id == id || report.member_id.is_empty());
            let taken = own
                .and_then(|report| report.security.as_ref())
                .and_then(|security| Some((security.revision.clone(), TlsStep::named(&security.step)?)));
            // A node that is too old for certificates speaks plaintext, whatever its pod has.
            let knows = !observed.too_old.contains(&id);
            Told {
                mounted: observed.pods.get(&id).map(|pod| pod.mounted && knows),
                taken,
            }
        };
        let sets = &observed.stateful_sets;
        let reports = observed.answers.values().flatten();
        let mut reports = reports.filter_map(|report| report.security.as_ref());
        // Older nodes tell no more than how many connections there are.
        let come = reports.any(|told| told.plaintext_connections > 0 || !told.plaintext_clients.is_empty());
        let annotations = source.metadata.annotations.as_ref();
        let shut_out = annotations.and_then(|annotations| annotations.get(names::REFUSE_PLAINTEXT));
        let ready = observed.pods.values().filter_map(|pod| pod.ready_since);
        let begun = ready.min().map(|since| observed.at.duration_since(since));
        let away = begun.is_some_and(|begun| begun.as_secs() < AWAY_S);
        let status = source.status.as_ref();
        let status = status.and_then(|status| status.security.as_ref());
        let last = status.and_then(|status| match TlsStep::named(&status.step)? {
            // Nobody speaks plaintext to other nodes any more. The status calls both steps `dial`.
            TlsStep::Dial if status.waits_for.is_empty() => Some(TlsStep::Guard),
            step => Some(step).filter(|step| *step == TlsStep::Require),
        });
        Self {
            written: observed
                .vault
                .as_ref()
                .and_then(|vault| vault.written(&cluster.name)),
            members: cluster.members().map(|member| told(member.id())).collect(),
            templates: sets.values().map(|set| set.mounted).collect(),
            idle: observed.pods.is_empty() && sets.values().all(|set| set.members == 0),
            plaintext: (come || away) && shut_out.is_none_or(|text| text != "true"),
            last,
        }
    }
}

/// Where the spec wants the cluster to be; `None` for plaintext.
pub fn goal(spec: &DynamoClusterSpec) -> Option<TlsStep> {
    match spec.security.as_ref()?.tls? {
        Tls::Disabled => None,
        Tls::Optional => Some(TlsStep::Guard),
        Tls::Required => Some(TlsStep::Require),
    }
}

/// The next step towards `goal`, which is `None` for plaintext. `None` if the cluster has nothing to do with
/// TLS, or no more.
pub fn next(goal: Option<TlsStep>, present: &Present) -> Option<Way> {
    let Present {
        written,
        members,
        templates,
        idle,
        plaintext,
        last,
    } = present;
    let mounted = templates.contains(&true) || members.iter().any(|member| member.mounted == Some(true));
    if goal.is_none() && (*idle || !mounted) {
        return None;
    }
    let target = goal.unwrap_or(TlsStep::Accept);
    if *idle {
        return Some(Way {
            step: target,
            before: None,
            mount: true,
            spread: true,
        });
    }
    let knows = |member: &Told, written: &Written| {
        member
            .taken
            .as_ref()
            .is_some_and(|(revision, _)| *revision == written.revision)
    };
    let spread = written
        .as_ref()
        .is_some_and(|written| members.iter().all(|member| knows(member, written)));
    let (step, before) = match written {
        None => recovered(members, templates, *last),
        Some(written) => {
            // Clients without TLS are not shut out.
            let waits = *plaintext && target == TlsStep::Require && written.step < target;
            let towards = towards(written.step, if waits { TlsStep::Guard } else { target });
            // Back to where some still are is always possible. So nobody is stuck half-way whose certificates
            // or clients turn out not to be ready.
            let back = towards < written.step && written.before == Some(towards);
            if towards != written.step && (spread || back) {
                (towards, Some(written.step))
            } else {
                // Once all have taken the step, nobody is at the one before.
                (written.step, written.before.filter(|_| !spread))
            }
        }
    };
    // A node that no longer reads its folder understands only peers that speak plaintext.
    let all_speak_plaintext = written.as_ref().is_some_and(|written| {
        let mut others = members.iter().filter(|member| member.mounted != Some(false));
        written.step == TlsStep::Accept
            && (written.before != Some(TlsStep::Dial) || others.all(|member| knows(member, written)))
    });
    let mount = goal.is_some() || !(all_speak_plaintext || templates.contains(&false));
    Some(Way {
        step,
        before,
        mount,
        spread,
    })
}

fn towards(step: TlsStep, target: TlsStep) -> TlsStep {
    match step {
        _ if step == target => step,
        TlsStep::Accept => TlsStep::Dial,
        TlsStep::Dial if target < step => TlsStep::Accept,
        TlsStep::Dial | TlsStep::Require => TlsStep::Guard,
        TlsStep::Guard if target < step => TlsStep::Dial,
        TlsStep::Guard => TlsStep::Require,
    }
}

/// The step of a cluster whose Secret is gone, and the one that members may still be at: it follows from what
/// they say. If nobody does, as without its other Secrets the operator cannot ask: the last one that keeps
/// others out, so that nobody gets in meanwhile; else `dial`, because a node at that step understands its
/// neighbours. `accept`, if some are still without certificates.
fn recovered(members: &[Told], templates: &[bool], last: Option<TlsStep>) -> (TlsStep, Option<TlsStep>) {
    if templates.contains(&false) || members.iter().any(|member| member.mounted == Some(false)) {
        return (TlsStep::Accept, None);
    }
    let taken = members.iter().filter_map(|member| member.taken.as_ref());
    let step = taken
        .map(|(_, step)| *step)
        .max()
        .or(last)
        .unwrap_or(TlsStep::Dial);
    // A silent node may be one step further.
    (step, (step == TlsStep::Accept).then_some(TlsStep::Dial))
}

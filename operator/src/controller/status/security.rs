//! Computes `status.security` and the `Secured` condition, which report on TLS, certificates and grants.
//! Performs no I/O.

use dynamo_tls::nodes::TlsStep;

use super::{ClusterEvent, dampen, set_condition, time, warning};
use crate::{
    controller::{
        certificates::{
            migration::{ObservedTls, goal},
            renewal::Renewal,
            settings::effective_security,
            tokens::{self, STALE_AFTER_S},
        },
        message::{NODES_TOO_OLD, UPGRADE_WITH_STOP, format_list},
        model::{cluster::ValidatedCluster, observed::Observed, tls::TlsMigration},
        names,
    },
    crd::{
        CertificateStatus, DynamoCluster, DynamoClusterStatus, SecurityStatus,
        conditions::{self, ConditionStatus, ConditionUpdate, find},
    },
};

/// Adds `status.security` and the `Secured` condition to the status of a cluster that uses TLS or is
/// migrating to or from it.
pub fn add_security_status(
    source: &DynamoCluster,
    cluster: &ValidatedCluster,
    observed: &Observed,
    renewal: Option<&Renewal>,
    status: &mut DynamoClusterStatus,
) {
    let old = source.status.clone().unwrap_or_default();
    let (Some(migration), Some(renewal)) = (&cluster.tls_migration, renewal) else {
        // Keep `status.security` until the operator's Secrets are deleted: while it is set, the operator
        // keeps looking for Secrets to clean up.
        let tls_secrets = observed.secrets.as_ref();
        status.security = old
            .security
            .filter(|_| tls_secrets.is_some_and(|tls_secrets| !tls_secrets.owned.is_empty()));
        return;
    };
    let tls_state = ObservedTls::from_observed(source, cluster, observed);
    let mut security = security_status(cluster, observed, &tls_state, renewal, old.security.as_ref());
    let effective = effective_security(source, observed.secrets.as_ref());
    let omitted_fields = effective
        .as_ref()
        .map_or_else(Vec::new, |effective| effective.omitted_fields.clone());
    security.asked = effective.and_then(|effective| serde_json::to_value(effective.security).ok());
    let update = certificate_problem(observed, renewal, &security)
        .or_else(|| rotation_problem(renewal, &security))
        .or_else(|| migration_progress(cluster, observed, &tls_state, migration, renewal, &security))
        .or_else(|| legacy_policy_problem(cluster, observed))
        .unwrap_or_else(|| completed_condition(renewal, &omitted_fields));
    set_condition(source, status, update, observed.at);
    status.security = Some(security);
}

fn security_status(
    cluster: &ValidatedCluster,
    observed: &Observed,
    tls_state: &ObservedTls,
    renewal: &Renewal,
    old: Option<&SecurityStatus>,
) -> SecurityStatus {
    let newest = tls_state.written.as_ref().map(|written| &written.revision);
    let members = cluster.members().zip(&tls_state.members);
    let waits_for = members
        .filter(|(_, member_state)| member_state.loaded.as_ref().map(|(revision, _)| revision) != newest);
    let reports = || {
        let responses = observed.reports.values().flatten();
        responses.filter_map(|report| report.security.as_ref())
    };
    let plaintext = reports().map(|report| report.plaintext_connections).sum();
    let tls = reports().map(|report| report.tls_connections).sum();
    SecurityStatus {
        step: renewal
            .policy
            .as_ref()
            .map_or("", |policy| displayed_step(policy.step))
            .into(),
        asked: None,
        waits_for: waits_for.map(|(member, _)| member.id()).collect(),
        plaintext_connections: dampen(plaintext, old.map(|old| old.plaintext_connections)),
        tls_connections: dampen(tls, old.map(|old| old.tls_connections)),
        certificates: renewal
            .certificates
            .iter()
            .take(256)
            .map(|(name, info)| CertificateStatus {
                name: name.clone(),
                not_after: time(info.not_after_s),
            })
            .collect(),
    }
}

/// Returns the name of a TLS migration step as shown in the status. `guard` is shown as `dial`, because it is
/// the second half of the step that users and their scripts know by that name.
fn displayed_step(step: TlsStep) -> &'static str {
    if step == TlsStep::Guard {
        TlsStep::Dial
    } else {
        step
    }
    .name()
}

fn not_secured(reason: &'static str, message: String) -> ConditionUpdate {
    ConditionUpdate::new(conditions::SECURED, ConditionStatus::False, reason, message)
}

/// Returns the first problem that applies at any TLS migration step: an image without TLS support, a rejected
/// or expiring certificate, or unusable token signing keys.
fn certificate_problem(
    observed: &Observed,
    renewal: &Renewal,
    status: &SecurityStatus,
) -> Option<ConditionUpdate> {
    if !observed.without_tls_support.is_empty() {
        let members = format_list(observed.without_tls_support.iter().map(String::as_str));
        return Some(not_secured(
            NODES_TOO_OLD,
            format!(
                "the image of these members does not support TLS: {members}. {UPGRADE_WITH_STOP}. \
                 Until then the cluster stays at TLS migration step {}",
                status.step
            ),
        ));
    }
    let responses = observed
        .reports
        .iter()
        .filter_map(|(member, response)| Some((member, response.as_ref().ok()?)));
    let mut refused = responses.filter_map(|(member, report)| {
        let reason = &report.security.as_ref()?.rejected;
        (!reason.is_empty()).then(|| {
            format!("{member} rejected its new certificates and keeps using the previous ones: {reason}")
        })
    });
    if let Some(reason) = renewal.rejected.clone().or_else(|| refused.next()) {
        return Some(not_secured("CertificateRejected", reason));
    }
    let now_s = observed.at.as_second();
    if let Some((name, info)) = renewal
        .certificates
        .iter()
        .find(|(_, info)| info.expires_soon(now_s))
    {
        return Some(not_secured(
            "ExpiresSoon",
            format!(
                "renewal is overdue: the certificate in Secret {name} expires at {}",
                time(info.not_after_s)
            ),
        ));
    }
    token_key_problem(renewal, now_s)
}

/// Reports a CA rotation that members hold up.
fn rotation_problem(renewal: &Renewal, status: &SecurityStatus) -> Option<ConditionUpdate> {
    (renewal.is_rotation_overdue && !status.waits_for.is_empty()).then(|| {
        let message = format!(
            "the CA rotation is overdue, and the previous CA is still trusted. It continues once these members \
             have loaded the new certificates, or are replaced: {}",
            format_list(status.waits_for.iter().map(String::as_str))
        );
        not_secured("CaRotationOverdue", message)
    })
}

/// Reports a NetworkPolicy from an earlier operator release, which opens ports that the user's own policies
/// close.
fn legacy_policy_problem(cluster: &ValidatedCluster, observed: &Observed) -> Option<ConditionUpdate> {
    (observed.secrets.as_ref()?.legacy_policy == Some(false)).then(|| {
        let message = format!(
            "NetworkPolicy {0}, created by an earlier operator release, opens all of the nodes' ports \
             except 7701 to any source, regardless of your own policies. Make sure that your policies \
             allow the traffic of the nodes, the clients and the operator, then run kubectl -n {1} delete \
             networkpolicy {0}",
            names::network_policy(&cluster.name),
            cluster.namespace
        );
        not_secured("EarlierNetworkPolicy", message)
    })
}

/// Returns a false `Secured` condition if a grant names a service account, and the API server's token signing
/// keys have not been fetched for three hours or are of an unsupported type.
fn token_key_problem(renewal: &Renewal, now_s: i64) -> Option<ConditionUpdate> {
    let policy = renewal.policy.as_ref()?;
    policy
        .grants
        .iter()
        .find(|grant| grant.service_account.is_some())?;
    let read_s = policy.token_keys_read_s;
    if u64::try_from(now_s).is_ok_and(|now_s| now_s > read_s.saturating_add(STALE_AFTER_S)) {
        let since = if read_s == 0 {
            "never".to_owned()
        } else {
            format!("last at {}", time(read_s.cast_signed()))
        };
        return Some(not_secured(
            "TokenKeysStale",
            format!(
                "the API server's token signing keys are stale (fetched: {since}). Nodes reject tokens \
                 signed with newer keys. See the operator's log for the cause"
            ),
        ));
    }
    let kinds = tokens::unsupported_key_types(&policy.token_keys)?;
    let message = format!(
        "nodes reject all service account tokens: the API server signs them with unsupported keys \
         ({kinds}). Nodes support RSA, P-256 and P-384. Use grants for client certificates instead, or \
         configure the API server with a supported key"
    );
    Some(not_secured("TokenKeysUnknown", message))
}

/// Reports a TLS migration or a change of grants that has not completed. Returns `None` if the cluster
/// matches `spec.security`.
fn migration_progress(
    cluster: &ValidatedCluster,
    observed: &Observed,
    tls_state: &ObservedTls,
    migration: &TlsMigration,
    renewal: &Renewal,
    status: &SecurityStatus,
) -> Option<ConditionUpdate> {
    let Some(goal) = goal(&cluster.spec) else {
        let message = format!(
            "spec.security does not enable TLS, so the nodes are migrating back to plaintext. They are at \
             step {}",
            status.step
        );
        return Some(not_secured("TlsDisabled", message));
    };
    if tls_state.plaintext
        && goal == TlsStep::Require
        && migration.step == TlsStep::Guard
        && migration.previous_step.is_none()
    {
        let message = format!(
            "the TLS migration is held at step {} by plaintext clients, which step `require` would reject: \
             {}. It continues a minute after the last one disconnects. To reject them now: kubectl \
             annotate dync {} --namespace {} {}=true",
            status.step,
            plaintext_clients(observed),
            cluster.name,
            cluster.namespace,
            names::REFUSE_PLAINTEXT
        );
        return Some(not_secured("PlaintextClients", message));
    }
    let pending_members = format_list(status.waits_for.iter().map(String::as_str));
    if migration.step != goal || migration.previous_step.is_some() {
        let message = format!(
            "the TLS migration is at step {}. Members that have not applied this step yet: {pending_members}",
            status.step
        );
        return Some(not_secured("TlsStep", message));
    }
    let open = observed.reports.iter().filter(|(_, response)| {
        let reported = response.as_ref().ok().and_then(|report| report.security.as_ref());
        reported
            .and_then(|reported| TlsStep::from_name(&reported.step))
            .is_some_and(|step| step < TlsStep::Guard)
    });
    let open = format_list(open.map(|(member, _)| member.as_str()));
    if !open.is_empty() && status.waits_for.is_empty() {
        let message = format!(
            "the image of these members accepts unauthenticated plaintext connections on peer port 7701: \
             {open}. {UPGRADE_WITH_STOP}"
        );
        return Some(not_secured(NODES_TOO_OLD, message));
    }
    (!renewal.grants_applied).then(|| {
        let message = format!(
            "the grants have changed, and nodes apply them within three minutes. Members that may still \
             use the previous grants: {}",
            if pending_members.is_empty() {
                "all"
            } else {
                &pending_members
            }
        );
        not_secured("GrantsChanged", message)
    })
}

/// Describes the clients that connect without TLS, by member.
fn plaintext_clients(observed: &Observed) -> String {
    let members = observed.reports.iter().filter_map(|(member, response)| {
        let reported = response.as_ref().ok()?.security.as_ref()?;
        let clients = &reported.plaintext_clients;
        let Some(since_s) = clients.iter().map(|client| client.since_s).min() else {
            let connections = reported.plaintext_connections;
            return (connections > 0).then(|| format!("{connections} connections at {member}"));
        };
        let addresses: Vec<&str> = clients
            .iter()
            .take(3)
            .map(|client| client.address.as_str())
            .collect();
        let more = if clients.len() > addresses.len() {
            " and others"
        } else {
            ""
        };
        Some(format!(
            "{} at {member} since {} ({}{more})",
            clients.len(),
            time(since_s.cast_signed()),
            addresses.join(", ")
        ))
    });
    let members: Vec<String> = members.collect();
    if members.is_empty() {
        return "no plaintext client seen yet, but all nodes have only just started".into();
    }
    format_list(members.iter().map(String::as_str))
}

/// Returns the `Secured` condition of a cluster that matches `spec.security`.
fn completed_condition(renewal: &Renewal, omitted_fields: &[&str]) -> ConditionUpdate {
    let mut grants = renewal.policy.iter().flat_map(|policy| &policy.grants);
    let open = grants.any(|grant| grant.everyone && grant.admin.iter().any(|bucket| bucket == "*"));
    if !omitted_fields.is_empty() {
        let truth = if open {
            ConditionStatus::False
        } else {
            ConditionStatus::True
        };
        let message = format!(
            "{} omitted, so the settings in status.security.asked remain in effect. To turn TLS off, set \
             spec.security.tls to Disabled. To allow unrestricted access, grant full rights to everyone",
            match omitted_fields {
                [one] => format!("{one} is"),
                several => format!("{} are", several.join(" and ")),
            }
        );
        return ConditionUpdate::new(conditions::SECURED, truth, "LeftOut", message);
    }
    if open {
        let message =
            "anyone who can reach the nodes has full access. To restrict access, set spec.security.grants";
        return not_secured("OpenToEveryone", message.into());
    }
    let step = renewal
        .policy
        .as_ref()
        .map_or("", |policy| displayed_step(policy.step));
    let message = format!("the nodes are at TLS step {step}, and spec.security.grants is enforced");
    ConditionUpdate::new(conditions::SECURED, ConditionStatus::True, "AsWanted", message)
}

/// Returns a warning event when the reason of the `Secured` condition changes to one that needs an
/// administrator's attention.
pub(super) fn warning_event(old: &DynamoClusterStatus, new: &DynamoClusterStatus) -> Option<ClusterEvent> {
    let reasons = [
        NODES_TOO_OLD,
        "CertificateRejected",
        "CaRotationOverdue",
        "ExpiresSoon",
        "TokenKeysStale",
        "TokenKeysUnknown",
        "PlaintextClients",
        "EarlierNetworkPolicy",
        "LeftOut",
    ];
    let [before, now] = [old, new].map(|status| find(&status.conditions, conditions::SECURED));
    let now = now.filter(|now| before.is_none_or(|before| before.reason != now.reason))?;
    let reason = reasons.into_iter().find(|reason| *reason == now.reason)?;
    Some(warning(reason, &now.message))
}

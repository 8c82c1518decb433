//! The warnings of `status` about the members' security directories.

use std::collections::BTreeMap;

use dynamo_proto::admin::StatusResponse;

use super::CERTIFICATE_WARNING_S;
use crate::{commands::fan_out::NodeResult, values};

/// Returns warnings for members whose security directory is rejected, unsafe or different, or whose
/// certificate expires soon.
pub(super) fn warnings(results: &[NodeResult<StatusResponse>], now_ms: u64) -> Vec<String> {
    let mut warnings = Vec::new();
    for result in results {
        let status = result.response.as_ref().ok();
        let Some(security) = status.and_then(|status| status.security.as_ref()) else {
            continue;
        };
        let (member, cause) = (result.name(), &security.rejected);
        if !cause.is_empty() {
            warnings.push(format!(
                "warning: {member} still uses its previous certificates and grants: {cause}"
            ));
        }
        if !security.warning.is_empty() {
            warnings.push(format!("warning: {member}: {}", security.warning));
        }
        let expiry_ms = security.certificate_not_after_s.saturating_mul(1000);
        if (1..now_ms + CERTIFICATE_WARNING_S * 1000).contains(&expiry_ms) {
            let time = values::show_time(expiry_ms);
            warnings.push(format!(
                "warning: a certificate of {member} expires at {time}; check tls.crt, ca.crt and public.crt"
            ));
        }
    }
    warnings.extend(difference_warning(results));
    warnings
}

/// Returns a warning if the members have loaded different files. Members that all differ are assumed to have
/// their own certificates.
fn difference_warning(results: &[NodeResult<StatusResponse>]) -> Option<String> {
    let mut by_revision: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for result in results {
        if let Ok(StatusResponse {
            security: Some(security),
            ..
        }) = &result.response
        {
            by_revision
                .entry(&security.revision)
                .or_default()
                .push(result.name());
        }
    }
    let mut groups: Vec<Vec<String>> = by_revision.into_values().collect();
    groups.sort_by_key(Vec::len);
    let largest = groups
        .pop()
        .filter(|largest| largest.len() > 1 && !groups.is_empty())?;
    Some(format!(
        "warning: the security directory of {} differs from that of {}, so they may accept different clients; copy \
         the same files to every member",
        groups.concat().join(", "),
        largest.first()?
    ))
}

#[cfg(test)]
mod tests {
    use dynamo_proto::admin::SecurityStatus;

    use super::{super::status_json, *};

    #[test]
    fn member_with_other_files_is_reported() {
        let warning = |revisions: [&str; 3]| {
            let members = ["n1", "n2", "n3"].into_iter().zip(revisions);
            let results = members.map(|(member, revision)| NodeResult {
                member: member.to_owned(),
                address: String::new(),
                response: Ok(StatusResponse {
                    security: Some(SecurityStatus {
                        revision: revision.to_owned(),
                        ..SecurityStatus::default()
                    }),
                    ..StatusResponse::default()
                }),
            });
            warnings(&results.collect::<Vec<_>>(), 0).concat()
        };
        assert!(warning(["a", "b", "a"]).contains("directory of n2 differs from that of n1"));
        assert_eq!([warning(["a", "a", "a"]), warning(["a", "b", "c"])], ["", ""]);
    }

    #[test]
    fn status_shows_rejected_security_files_and_imminent_expiry() {
        let members = [("n1", "bad key", 15), ("n2", "", 1), ("n3", "", 15)];
        let results = members.map(|(member, cause, days)| NodeResult {
            member: member.to_owned(),
            address: String::new(),
            response: Ok(StatusResponse {
                security: Some(SecurityStatus {
                    rejected: cause.to_owned(),
                    warning: if member == "n3" { "shared CA" } else { "" }.to_owned(),
                    certificate_not_after_s: days * 86_400,
                    ..Default::default()
                }),
                ..StatusResponse::default()
            }),
        });
        assert_eq!(
            warnings(&results, 0),
            [
                "warning: n1 still uses its previous certificates and grants: bad key",
                "warning: a certificate of n2 expires at 1970-01-02T00:00:00Z; check tls.crt, ca.crt and \
                 public.crt",
                "warning: n3: shared CA",
            ]
        );
        assert_eq!(results[0].json(status_json)["security"]["rejected"], "bad key");
    }
}

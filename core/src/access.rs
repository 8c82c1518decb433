//! Per-bucket authorization. Grants are additive: a caller has the union of the rights in its grants.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// The identity of an authenticated caller.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Caller {
    /// A Kubernetes service account.
    ServiceAccount { namespace: String, name: String },
    /// The common name (CN) of a client certificate.
    Certificate(String),
}

/// A permission on a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// Permission to get and list a bucket's keys.
    Read,
    /// Permission to put, delete and update a bucket's keys.
    Write,
    /// Permission to set a bucket's policy.
    Admin,
}

/// An action that requires authorization.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action<'a> {
    Bucket(Right, &'a str),
    /// Reading the ring (the map of partitions to members). Any grant authorizes this action.
    Ring,
    /// Use the admin API, which exposes the values of all buckets.
    Administer,
}

/// The result of an authorization check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessDecision {
    /// The action is allowed by a grant that names the caller.
    Granted,
    /// The action is allowed only by a grant to everyone, including anonymous callers.
    GrantedToEveryone,
    /// No grant allows the action.
    Denied,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Access {
    everyone: Rights,
    by_caller: BTreeMap<Caller, Rights>,
}

type Rights = BTreeMap<Right, BucketPattern>;

/// Matches buckets by exact name, by name prefix, or by the wildcard `*`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct BucketPattern {
    all: bool,
    names: BTreeSet<String>,
    prefixes: BTreeSet<String>,
}

impl Access {
    /// Grants `right` to `caller`, or to everyone if `caller` is `None`. `buckets` are names, prefixes such
    /// as `team-*`, or `*`.
    pub fn grant(&mut self, caller: Option<Caller>, right: Right, buckets: &[String]) {
        if buckets.is_empty() {
            return;
        }
        let rights = match caller {
            Some(caller) => self.by_caller.entry(caller).or_default(),
            None => &mut self.everyone,
        };
        let granted = rights.entry(right).or_default();
        for bucket in buckets {
            match bucket.strip_suffix('*') {
                Some("") => granted.all = true,
                Some(prefix) => drop(granted.prefixes.insert(prefix.to_owned())),
                None => drop(granted.names.insert(bucket.clone())),
            }
        }
    }

    /// Returns the shortest prefix through which `caller` has `right` on `bucket`. Returns `None` if a grant names
    /// the bucket or all buckets.
    pub fn grant_prefix(&self, caller: Option<&Caller>, right: Right, bucket: &str) -> Option<&str> {
        let is_named = self
            .patterns(caller, right)
            .any(|pattern| pattern.names.contains(bucket));
        self.covering_prefix(caller, right, bucket).filter(|_| !is_named)
    }

    /// Like [`Self::grant_prefix`], but ignores the grants that name the bucket.
    pub fn covering_prefix(&self, caller: Option<&Caller>, right: Right, bucket: &str) -> Option<&str> {
        if self.patterns(caller, right).any(|pattern| pattern.all) {
            return None;
        }
        self.prefixes(caller, right)
            .filter(|prefix| bucket.starts_with(*prefix))
            .min()
    }

    /// Returns all prefixes through which `caller` has `right`.
    pub fn prefixes<'a>(
        &'a self,
        caller: Option<&Caller>,
        right: Right,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        self.patterns(caller, right)
            .flat_map(|pattern| &pattern.prefixes)
            .map(String::as_str)
    }

    /// Returns the prefixes through which any caller has `right`.
    pub fn all_prefixes(&self, right: Right) -> BTreeSet<String> {
        let grantees = self.by_caller.values().chain([&self.everyone]);
        let patterns = grantees.filter_map(|rights| rights.get(&right));
        patterns.flat_map(|pattern| &pattern.prefixes).cloned().collect()
    }

    fn patterns<'a>(
        &'a self,
        caller: Option<&Caller>,
        right: Right,
    ) -> impl Iterator<Item = &'a BucketPattern> + use<'a> {
        let own = caller.and_then(|caller| self.by_caller.get(caller)?.get(&right));
        own.into_iter().chain(self.everyone.get(&right))
    }

    /// Decides whether `caller` may perform `action`. `None` is an unauthenticated caller.
    pub fn authorize(&self, caller: Option<&Caller>, action: Action<'_>) -> AccessDecision {
        let caller_rights = caller.and_then(|caller| self.by_caller.get(caller));
        if caller_rights.is_some_and(|caller_rights| allows(caller_rights, action)) {
            AccessDecision::Granted
        } else if allows(&self.everyone, action) {
            AccessDecision::GrantedToEveryone
        } else {
            AccessDecision::Denied
        }
    }
}

fn allows(rights: &Rights, action: Action<'_>) -> bool {
    match action {
        Action::Bucket(right, bucket) => rights.get(&right).is_some_and(|granted| granted.matches(bucket)),
        Action::Ring => !rights.is_empty(),
        Action::Administer => rights.get(&Right::Admin).is_some_and(|granted| granted.all),
    }
}

impl BucketPattern {
    fn matches(&self, bucket: &str) -> bool {
        self.all
            || self.names.contains(bucket)
            || self.prefixes.iter().any(|prefix| bucket.starts_with(prefix))
    }
}

/// Returns the permission-denied message, which names the caller, the action and the grant that would allow
/// it.
pub fn denial_message(caller: Option<&Caller>, action: Action<'_>) -> String {
    let (operation, grant) = match action {
        Action::Bucket(Right::Read, bucket) => {
            (format!("read bucket {bucket:?}"), format!("read: [{bucket}]"))
        }
        Action::Bucket(Right::Write, bucket) => (
            format!("write to bucket {bucket:?}"),
            format!("write: [{bucket}]"),
        ),
        Action::Bucket(Right::Admin, bucket) => {
            let operation = format!("set the policy of bucket {bucket:?}");
            (operation, format!("admin: [{bucket}]"))
        }
        Action::Ring => ("read the ring".to_owned(), "read: [BUCKET]".to_owned()),
        Action::Administer => ("administer the cluster".to_owned(), "admin: [\"*\"]".to_owned()),
    };
    let Some(caller) = caller else {
        return format!(
            "to {operation}, authenticate with a token or a certificate, or allow anonymous access with the \
             grant {{everyone: true, {grant}}}"
        );
    };
    let grantee = match caller {
        Caller::ServiceAccount { namespace, name } => format!("serviceAccount: {namespace}/{name}"),
        Caller::Certificate(name) => format!("certificate: {name}"),
    };
    format!("{caller} may not {operation}; to allow it, add the grant {{{grantee}, {grant}}}")
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ServiceAccount { namespace, name } => write!(f, "service account {namespace}/{name}"),
            Self::Certificate(name) => write!(f, "the owner of certificate {name:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn account(name: &str) -> Caller {
        Caller::ServiceAccount {
            namespace: "shop".to_owned(),
            name: name.to_owned(),
        }
    }

    fn access(grants: &[(Option<Caller>, Right, &[&str])]) -> Access {
        let mut access = Access::default();
        for (caller, right, buckets) in grants {
            let buckets: Vec<String> = buckets.iter().map(ToString::to_string).collect();
            access.grant(caller.clone(), *right, &buckets);
        }
        access
    }

    #[test]
    fn grant_prefix_is_the_shortest_one_unless_a_grant_names_the_bucket() {
        let cart = account("cart");
        let access = access(&[
            (
                Some(cart.clone()),
                Right::Write,
                &["team-a-*", "team-*", "team-b"],
            ),
            (Some(cart.clone()), Right::Read, &["team-*"]),
            (None, Right::Read, &["*"]),
        ]);
        let prefix = |right, bucket| access.grant_prefix(Some(&cart), right, bucket);
        assert_eq!(prefix(Right::Write, "team-a-new"), Some("team-"));
        assert_eq!(prefix(Right::Write, "team-b"), None);
        assert_eq!(prefix(Right::Write, "other"), None);
        assert_eq!(prefix(Right::Read, "team-a-new"), None);
        assert_eq!(
            access.covering_prefix(Some(&cart), Right::Write, "team-b"),
            Some("team-")
        );
    }

    #[test]
    fn grants_are_additive_and_deny_by_default() {
        let cart = account("cart");
        let access = access(&[
            (Some(cart.clone()), Right::Read, &["carts", "team-*"]),
            (Some(cart.clone()), Right::Read, &["orders"]),
            (Some(cart.clone()), Right::Write, &["carts"]),
            (None, Right::Read, &["news"]),
        ]);
        let cart = Some(&cart);
        let decide = |right, bucket| access.authorize(cart, Action::Bucket(right, bucket));
        for bucket in ["carts", "orders", "team-", "team-a"] {
            assert_eq!(decide(Right::Read, bucket), AccessDecision::Granted, "{bucket}");
        }
        for bucket in ["cart", "carts2", "team", "steam-a", "", "*", "team-*"] {
            let expected = if bucket == "team-*" {
                AccessDecision::Granted
            } else {
                AccessDecision::Denied
            };
            assert_eq!(decide(Right::Read, bucket), expected, "{bucket}");
        }
        assert_eq!(decide(Right::Read, "news"), AccessDecision::GrantedToEveryone);
        assert_eq!(decide(Right::Write, "orders"), AccessDecision::Denied);
        assert_eq!(decide(Right::Admin, "carts"), AccessDecision::Denied);
        assert_eq!(access.authorize(cart, Action::Administer), AccessDecision::Denied);
        let same_name = Caller::Certificate("cart".to_owned());
        let carts = Action::Bucket(Right::Read, "carts");
        assert_eq!(access.authorize(Some(&same_name), carts), AccessDecision::Denied);
        assert_eq!(access.authorize(None, carts), AccessDecision::Denied);
    }

    #[test]
    fn any_grant_allows_ring_reads_and_wildcard_admin_allows_administration() {
        let (partial_admin, full_admin) = (account("some"), account("all"));
        let access = access(&[
            (Some(partial_admin.clone()), Right::Admin, &["carts", "c*"]),
            (Some(full_admin.clone()), Right::Admin, &["*"]),
            (Some(account("none")), Right::Read, &[]),
        ]);
        assert_eq!(
            access.authorize(Some(&partial_admin), Action::Ring),
            AccessDecision::Granted
        );
        assert_eq!(
            access.authorize(Some(&partial_admin), Action::Administer),
            AccessDecision::Denied
        );
        assert_eq!(
            access.authorize(Some(&full_admin), Action::Administer),
            AccessDecision::Granted
        );
        // `admin` does not imply `read`: administrators read values through the admin API (port 7702).
        let read = Action::Bucket(Right::Read, "carts");
        assert_eq!(access.authorize(Some(&full_admin), read), AccessDecision::Denied);
        for ungranted in [None, Some(&account("none")), Some(&account("other"))] {
            assert_eq!(access.authorize(ungranted, Action::Ring), AccessDecision::Denied);
        }
    }

    #[test]
    fn denial_message_names_caller_action_and_required_grant() {
        let action = Action::Bucket(Right::Write, "carts");
        assert_eq!(
            denial_message(Some(&account("web")), action),
            "service account shop/web may not write to bucket \"carts\"; to allow it, add the grant \
             {serviceAccount: shop/web, write: [carts]}"
        );
        assert_eq!(
            denial_message(None, action),
            "to write to bucket \"carts\", authenticate with a token or a certificate, or allow anonymous \
             access with the grant {everyone: true, write: [carts]}"
        );
        let billing = Caller::Certificate("billing".to_owned());
        assert!(
            denial_message(Some(&billing), Action::Administer)
                .ends_with("{certificate: billing, admin: [\"*\"]}")
        );
    }
}

//! The rows of the matrix: a request for each RPC and route, and the rule that applies to it.
//!
//! Each bucket has a small value under `key`. Writes add data, and deletes name another key.

use dynamo_proto::{admin, v1};
use prost::Message;

use super::{
    ANONYMOUS, BUCKET_ADMIN, CALLERS, CLUSTER_ADMIN, OTHER_TENANT, READER, WRITER,
    probe::{ADMITTED, MatrixProbe},
};

pub(super) struct MatrixRow {
    /// The RPC or route, as [`super::routes::all`] names it.
    pub(super) route: String,
    pub(super) name: String,
    pub(super) probe: MatrixProbe,
    pub(super) rule: AdmissionRule,
}

#[derive(Clone, Copy)]
pub(super) struct AdmissionRule {
    pub(super) allowed: &'static [&'static str],
    /// The verdict on all other callers, if it does not depend on whether they are authenticated.
    denial: Option<&'static str>,
    /// The verdicts on the bucket's administrator at the rate limit and over quota. `None` if the request
    /// has no bucket, or is never open to a tenant.
    pub(super) at_limits: Option<(&'static str, &'static str)>,
}

impl AdmissionRule {
    pub(super) fn verdict(self, caller: &str) -> &'static str {
        match self.denial {
            _ if self.allowed.contains(&caller) => ADMITTED,
            Some(denial) => denial,
            None if caller == ANONYMOUS => "NO_IDENTITY",
            None => "NOT_GRANTED",
        }
    }

    const fn limited(mut self, at_rate_limit: &'static str, over_quota: &'static str) -> Self {
        self.at_limits = Some((at_rate_limit, over_quota));
        self
    }
}

const fn only(allowed: &'static [&'static str]) -> AdmissionRule {
    AdmissionRule {
        allowed,
        denial: None,
        at_limits: None,
    }
}

const fn closed(denial: &'static str) -> AdmissionRule {
    AdmissionRule {
        denial: Some(denial),
        ..only(&[])
    }
}

const READ: AdmissionRule = only(&[READER, BUCKET_ADMIN]).limited("OVERLOADED", ADMITTED);
const WRITE: AdmissionRule = only(&[WRITER, BUCKET_ADMIN]).limited("OVERLOADED", "QUOTA_EXCEEDED");
const DELETE: AdmissionRule = only(&[WRITER, BUCKET_ADMIN]).limited("OVERLOADED", ADMITTED);
/// A write that reveals the value needs both `read` and `write`.
const READ_WRITE: AdmissionRule = only(&[BUCKET_ADMIN]).limited("OVERLOADED", "QUOTA_EXCEEDED");
const READ_DELETE: AdmissionRule = only(&[BUCKET_ADMIN]).limited("OVERLOADED", ADMITTED);
const TOUCH: AdmissionRule = READ_DELETE;
const COUNT: AdmissionRule = only(&[READER, BUCKET_ADMIN, CLUSTER_ADMIN]).limited("OVERLOADED", ADMITTED);
const SET_POLICY: AdmissionRule = only(&[BUCKET_ADMIN, CLUSTER_ADMIN]).limited(ADMITTED, ADMITTED);
/// A tenant may remove limits, or delete its policy, only if its bucket has no limits.
const REMOVE_LIMITS: AdmissionRule = SET_POLICY.limited("NOT_GRANTED", "NOT_GRANTED");
const SET_LIMITS: AdmissionRule = ADMINISTER.limited("NOT_GRANTED", "NOT_GRANTED");
const ADMINISTER: AdmissionRule = only(&[CLUSTER_ADMIN]);
const ANY_GRANT: AdmissionRule = only(&[READER, WRITER, BUCKET_ADMIN, OTHER_TENANT, CLUSTER_ADMIN]);
const PUBLIC: AdmissionRule = only(&CALLERS);

/// The RPCs that are authorized before their message is read, by service.
const GUARDED: [(&str, AdmissionRule, &str); 5] = [
    (
        "admin.v1.Admin",
        ADMINISTER,
        "Bootstrap Join NewCluster Moved Status Ring PreferenceList Inspect LocalGet MembershipLog Peers \
         Hints MerkleRoot Exchanges Repair AcceptLoss Salvage DeleteSetAside Tasks PauseTask FinishUpgrade \
         UnlinkRegion Forget Locate Plan Commit Transition",
    ),
    (
        "admin.v1.Backup",
        ADMINISTER,
        "Holders HandHints Gather Changes AdvanceRestore StageRecords Restore Restoring TakeIn Restored \
         CallOff RaiseTokens ReportProgress",
    ),
    ("admin.v1.Diagnostics", ADMINISTER, "Top SlowRequests NodeReport"),
    (
        "peer.v1.Peer",
        closed("TLS_REQUIRED"),
        "Handshake Gossip Coordinate Compare Scan Count TreeHashes TreeKeys Fetch Page Inherit Store Reap \
         HandOff Locate See Diagnose ReportLoad Changes RegionQueue RegionWatermark",
    ),
    // Served only on the region port, which `regions/security.rs` tests.
    ("peer.v1.Region", closed("UNIMPLEMENTED"), "Call"),
];

pub(super) fn rows(bucket: &str) -> Vec<MatrixRow> {
    let groups = [
        key_rows(bucket),
        bucket_rows(bucket),
        admin_rows(bucket),
        http_rows(bucket),
        page_rows(bucket),
        usage_page_rows(),
    ];
    groups.into_iter().flatten().collect()
}

/// Returns a request for the default policy. `limits` are the rate limit and the quota.
pub(super) fn set_bucket(bucket: &str, limits: Option<(u64, u64)>) -> admin::SetBucketRequest {
    admin::SetBucketRequest {
        bucket: Some(admin::Bucket {
            name: bucket.to_owned(),
            ..admin::Bucket::default()
        }),
        limits: limits.map(|(requests_per_second, storage_bytes)| admin::BucketLimits {
            bucket: String::new(),
            requests_per_second,
            storage_bytes,
        }),
    }
}

/// Returns the row of an RPC. `name` is the method, optionally followed by a space and a description.
fn rpc(service: &str, name: &str, message: Vec<u8>, rule: AdmissionRule) -> MatrixRow {
    let route = format!("/dynamo.{service}/{}", name.split(' ').next().unwrap());
    MatrixRow {
        name: format!("{service}/{name}"),
        probe: MatrixProbe::Grpc(route.clone(), message),
        route,
        rule,
    }
}

fn kv(name: &str, message: &impl Message, rule: AdmissionRule) -> MatrixRow {
    rpc("v1.KeyValue", name, message.encode_to_vec(), rule)
}

fn admin_rpc(name: &str, message: &impl Message, rule: AdmissionRule) -> MatrixRow {
    rpc("admin.v1.Admin", name, message.encode_to_vec(), rule)
}

/// Returns the rows of a request as an RPC, and as the field `field` on a multiplexed stream.
fn both<M: Message + Clone>(
    name: &str,
    field: &str,
    kind: fn(M) -> v1::request::Request,
    message: &M,
    rule: AdmissionRule,
) -> [MatrixRow; 2] {
    let requests = vec![v1::Request {
        request: Some(kind(message.clone())),
        ..v1::Request::default()
    }];
    let streamed = MatrixRow {
        route: format!("Serve {field}"),
        ..kv(&format!("Serve {name}"), &v1::Requests { requests }, rule)
    };
    [kv(name, message, rule), streamed]
}

fn key_rows(bucket: &str) -> Vec<MatrixRow> {
    use v1::request::Request as Kind;
    let get = crate::security::get(bucket);
    let put = v1::PutRequest {
        key: "new".into(),
        ..crate::security::put(bucket)
    };
    let delete = v1::DeleteRequest {
        bucket: bucket.to_owned(),
        key: "absent".into(),
        force: true,
        ..v1::DeleteRequest::default()
    };
    let update = v1::UpdateRequest {
        bucket: bucket.to_owned(),
        key: "counter".into(),
        operation: Some(v1::update_request::Operation::Increment(1)),
        ..v1::UpdateRequest::default()
    };
    let returning = v1::UpdateRequest {
        return_value: true,
        ..update.clone()
    };
    let overwrite = v1::OverwriteRequest {
        put: Some(put.clone()),
        ..v1::OverwriteRequest::default()
    };
    let touch = v1::GetAndTouchRequest {
        get: Some(get.clone()),
        ttl_ms: 3_600_000,
        ..v1::GetAndTouchRequest::default()
    };
    let replica = v1::ReplicaGetRequest {
        bucket: bucket.to_owned(),
        key: "key".into(),
        ..v1::ReplicaGetRequest::default()
    };
    let put_if = v1::PutIfRequest {
        put: Some(put.clone()),
    };
    let update_if = v1::UpdateIfRequest {
        update: Some(update.clone()),
    };
    let delete_if = v1::DeleteIfRequest {
        delete: Some(v1::DeleteRequest {
            force: false,
            ..delete.clone()
        }),
    };
    let ring = v1::GetRingRequest::default();
    let rows = [
        both("Get", "get", Kind::Get, &get, READ),
        both(
            "GetLinearizable",
            "get_linearizable",
            Kind::GetLinearizable,
            &get,
            READ,
        ),
        both("ReplicaGet", "replica_get", Kind::ReplicaGet, &replica, READ),
        both("GetAndTouch", "get_and_touch", Kind::GetAndTouch, &touch, TOUCH),
        both("Put", "put", Kind::Put, &put, WRITE),
        both("Overwrite", "overwrite", Kind::Overwrite, &overwrite, WRITE),
        both("Update", "update", Kind::Update, &update, WRITE),
        both(
            "Update with its value",
            "update",
            Kind::Update,
            &returning,
            READ_WRITE,
        ),
        both("Delete", "delete", Kind::Delete, &delete, DELETE),
        both("PutIf", "put_if", Kind::PutIf, &put_if, READ_WRITE),
        both("UpdateIf", "update_if", Kind::UpdateIf, &update_if, READ_WRITE),
        both("DeleteIf", "delete_if", Kind::DeleteIf, &delete_if, READ_DELETE),
        both("GetRing", "get_ring", Kind::GetRing, &ring, ANY_GRANT),
        [
            kv("BatchGet", &v1::BatchGetRequest { requests: vec![get] }, READ),
            kv("BatchPut", &v1::BatchPutRequest { requests: vec![put] }, WRITE),
        ],
    ];
    rows.into_iter().flatten().collect()
}

fn bucket_rows(bucket: &str) -> Vec<MatrixRow> {
    let list = v1::ListKeysRequest {
        bucket: bucket.to_owned(),
        ..v1::ListKeysRequest::default()
    };
    let watch = v1::WatchRequest {
        bucket: bucket.to_owned(),
        what: Some(v1::watch_request::What::Prefix("k".into())),
        ..v1::WatchRequest::default()
    };
    // Another conflict rule, because confirming the current one does not need `admin`.
    let ensure = v1::EnsureBucketRequest {
        bucket: bucket.to_owned(),
        conflict: v1::ensure_bucket_request::Conflict::Lww.into(),
        ttl_ms: 0,
    };
    vec![
        kv("ListKeys", &list, READ),
        kv("Watch", &watch, READ),
        kv("EnsureBucket", &ensure, SET_POLICY),
    ]
}

fn admin_rows(bucket: &str) -> Vec<MatrixRow> {
    let count = |bucket: &str| admin::CountBucketsRequest {
        bucket: bucket.to_owned(),
    };
    let delete = admin::DeleteBucketPolicyRequest {
        name: bucket.to_owned(),
        force: true,
    };
    let set = |limits| set_bucket(bucket, limits);
    let mut rows = vec![
        admin_rpc("ListBuckets", &admin::ListBucketsRequest {}, ANY_GRANT),
        admin_rpc("CountBuckets of one bucket", &count(bucket), COUNT),
        admin_rpc("CountBuckets of all buckets", &count(""), ADMINISTER),
        admin_rpc("SetBucket", &set(None), SET_POLICY),
        admin_rpc("SetBucket with limits", &set(Some((9000, 0))), SET_LIMITS),
        admin_rpc("SetBucket unlimited", &set(Some((0, 0))), REMOVE_LIMITS),
        admin_rpc("DeleteBucketPolicy", &delete, REMOVE_LIMITS),
    ];
    for (service, rule, methods) in GUARDED {
        // The message cannot be decoded, so that an admitted call changes nothing.
        rows.extend(
            methods
                .split(' ')
                .map(|method| rpc(service, method, vec![0xff], rule)),
        );
    }
    rows
}

fn http_rows(bucket: &str) -> Vec<MatrixRow> {
    let watch = r#"_ if is_read && self.parsed.flag("watch")?"#;
    let get = "(_, Some(key)) if is_read";
    let list = "(_, None) if is_read";
    let ensure = "(&Method::PUT, None)";
    let delete_policy = r#"(&Method::DELETE, None) if self.parsed.flag("policy")?"#;
    let invalid = "(&Method::POST | &Method::DELETE, None)";
    let write = "(&Method::PUT | &Method::POST | &Method::DELETE, Some(key))";
    let rows = [
        (watch, "GET", "?watch", READ),
        (watch, "GET", "/key?watch", READ),
        (get, "GET", "/key", READ),
        (get, "HEAD", "/key", READ),
        (get, "GET", "/key?linearizable", READ),
        (get, "GET", "/key\nif-none-match: *", READ),
        (list, "GET", "", READ),
        (ensure, "PUT", "?conflict=lww", SET_POLICY),
        (delete_policy, "DELETE", "?policy", REMOVE_LIMITS),
        (delete_policy, "DELETE", "?policy&force", REMOVE_LIMITS),
        (invalid, "DELETE", "", PUBLIC),
        (write, "PUT", "/key", WRITE),
        (write, "PUT", "/new?blind", WRITE),
        (write, "PUT", "/new\nif-none-match: *", READ_WRITE),
        (write, "PUT", "/key\nif-match: *", READ_WRITE),
        (write, "POST", "/counter?add=1", WRITE),
        (write, "POST", "/key?touch=2h", TOUCH),
        (write, "DELETE", "/absent", DELETE),
        (write, "DELETE", "/absent\nif-match: *", READ_DELETE),
        ("_", "PATCH", "/key", closed("UNKNOWN_METHOD")),
    ];
    let rows = rows.into_iter().map(|(route, method, rest, rule)| MatrixRow {
        route: route.to_owned(),
        name: format!("{method} /v1/BUCKET{rest}"),
        probe: MatrixProbe::Http(format!("{method} /v1/{bucket}{rest}")),
        rule,
    });
    rows.collect()
}

fn usage_page_rows() -> Vec<MatrixRow> {
    let files = "usage/ usage/usage.js page.css cluster.js dom.js".split(' ');
    let routes = files.map(|path| (path, PUBLIC)).chain([("v1/usage", ANY_GRANT)]);
    let rows = routes.map(|(path, rule)| {
        let route = format!("GET /ui/{path}");
        MatrixRow {
            name: route.clone(),
            probe: MatrixProbe::Http(route.clone()),
            route,
            rule,
        }
    });
    rows.collect()
}

/// The HTTP port has no login, so it treats all callers alike.
fn page_rows(bucket: &str) -> Vec<MatrixRow> {
    let row = |route: &str, body: &str, rule| MatrixRow {
        route: route.to_owned(),
        name: route.to_owned(),
        probe: MatrixProbe::Page(route.replace("{partition}", "0"), body.to_owned()),
        rule,
    };
    let lookup = format!(r#"{{"bucket": "{bucket}", "key": "key"}}"#);
    let mut rows = vec![
        row("GET /ui/v1/buckets", "", closed("403")),
        row("POST /ui/v1/buckets", "", closed("403")),
        row("POST /ui/v1/key", &lookup, closed("403")),
        row("POST /ui/v1/partition/{partition}", "", closed("403")),
    ];
    let public = "/livez /readyz /metrics / /page.css /page.js /ring.js /cluster.js /dom.js /traffic.js \
                  /buckets.js /lookup.js /regions.js /top.js /ui/v1/cluster /ui/v1/top \
                  /ui/v1/partition/{partition}";
    rows.extend(
        public
            .split(' ')
            .map(|path| row(&format!("GET {path}"), "", PUBLIC)),
    );
    rows
}

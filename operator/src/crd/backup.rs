//! The `DynamoBackup` kind (one-off or scheduled backups of a DynamoCluster), and the types for restoring a
//! backup into a new cluster.
#![allow(
    unreachable_pub,
    reason = "the derive generates a public copy of each type inside a function"
)]

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{defaults, schemas};

/// The cluster to back up, the backup destination and the schedule.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "dynamo.rs",
    version = "v1alpha1",
    kind = "DynamoBackup",
    namespaced,
    derive = "PartialEq",
    status = "DynamoBackupStatus",
    shortname = "dynbak",
    category = "dynamo",
    doc = "One-off or scheduled backups of a DynamoCluster. Deleting this object deletes its Jobs but keeps \
         the backups.",
    printcolumn(
        name = "Cluster",
        type_ = "string",
        description = "The DynamoCluster that is backed up.",
        json_path = ".spec.cluster"
    ),
    printcolumn(
        name = "Last Complete",
        type_ = "date",
        description = "Time since the last complete backup finished.",
        json_path = ".status.lastComplete"
    ),
    printcolumn(
        name = "Status",
        type_ = "string",
        description = "Result of the last backup, or the current activity (the reason of the Ready condition).",
        json_path = r#".status.conditions[?(@.type=="Ready")].reason"#
    ),
    printcolumn(
        name = "Next",
        type_ = "string",
        description = "Start time of the next scheduled backup.",
        json_path = ".status.next"
    ),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(
        name = "Message",
        type_ = "string",
        description = "Message of the Ready condition.",
        json_path = r#".status.conditions[?(@.type=="Ready")].message"#,
        priority = "1"
    ),
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$')").message(
        "metadata.name must be 1 to 40 characters of a-z, 0-9 and '-', starting with a letter and not \
         ending with '-': it is the prefix of Job names"
    )
)]
#[serde(rename_all = "camelCase")]
pub struct DynamoBackupSpec {
    /// Name of the DynamoCluster to back up, 1 to 40 characters. Required. The DynamoCluster must be in the
    /// same namespace. A change takes effect with the next backup.
    #[schemars(length(min = 1, max = 40))]
    pub cluster: String,
    /// Backup destination, up to 512 characters: s3://BUCKET/PATH for S3-compatible storage, gs://BUCKET/PATH
    /// for Google Cloud Storage, az://CONTAINER/PATH for Azure Blob Storage, or claim://CLAIM/PATH for a
    /// directory on a PersistentVolumeClaim in this namespace. Required. A change takes effect with the next
    /// backup, which then uploads all data again.
    #[schemars(length(min = 1, max = 512))]
    #[x_kube(
        validation = Rule::new("self.matches('^(s3|gs|az|claim)://[A-Za-z0-9][A-Za-z0-9._-]*(/[A-Za-z0-9._~=+@-]+)*/?$')").message("to must be s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or claim://CLAIM/PATH, with A-Z, a-z, 0-9 and ._~=+@- in the path")
    )]
    pub to: String,
    /// Name of a Secret in this namespace, 1 to 253 characters. Its keys become environment variables, such
    /// as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT. Default: none; the pod uses the workload
    /// identity of the ServiceAccount CLUSTER-backup, where CLUSTER is the cluster's name. A change takes
    /// effect with the next backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub credentials: Option<String>,
    /// Encrypts the backups with age. The backup Jobs get only public keys, so the cluster cannot read its
    /// backups. Default: none; backups are not encrypted. A change takes effect with the next backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// Cron schedule in UTC, up to 128 characters: minute (0-59), hour (0-23), day of the month (1-31), month
    /// (1-12) and day of the week (0-6, Sunday is 0), as in a CronJob. Default: one backup now, and another
    /// whenever this spec changes. A change takes effect immediately. Backups do not overlap: the next one
    /// waits for the running one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 128))]
    #[x_kube(
        validation = Rule::new("self.matches('^[0-9A-Za-z*?,/-]+( +[0-9A-Za-z*?,/-]+){4}$')").message("schedule must have five fields: minute, hour, day of the month, month and day of the week, such as 15 2 * * * for every night at 02:15")
    )]
    pub schedule: Option<String>,
    /// Number of complete backups of this cluster to retain, 1 to 10000. Older backups are pruned after each
    /// backup; there is no age-based retention. Default: all backups are retained. A change takes effect with
    /// the next backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 10_000))]
    pub keep: Option<i32>,
    /// Suspends the schedule. Default: false. If true, no backup starts automatically, but you can still
    /// start one with kubectl create job --from=cronjob/NAME. A change takes effect immediately.
    #[serde(default)]
    pub suspend: bool,
    /// Overrides to merge into the pods of backup Jobs: metadata and spec as in a pod, such as tolerations,
    /// nodeSelector, labels, annotations, or resources of the dynamoctl container. Default: none; the
    /// container is then limited to 1 CPU and 1Gi of memory. Lists of named items are merged by name. A
    /// change takes effect with the next backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schemas::pod_template")]
    pub pod_template: Option<serde_json::Value>,
}

/// Encryption of backups with age.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Encryption {
    /// The age public keys to encrypt to, 1 to 16. Required. The private key of any one of them can restore a
    /// backup. A change takes effect with the next backup; earlier backups keep their keys.
    #[schemars(schema_with = "schemas::age_recipients")]
    pub recipients: Vec<String>,
}

/// The state that the operator last observed.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DynamoBackupStatus {
    /// Generation of the spec from which the operator last created Jobs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Name of the backup Job in progress. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<String>,
    /// Start time of the next scheduled backup, in UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Time>,
    /// Time at which the schedule became active, in UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// Time at which the last complete backup finished, in UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_complete: Option<Time>,
    /// The most recent backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<MadeBackup>,
    /// The most recent failed Job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<FailedBackup>,
    /// Ready: the last backup is complete, or the first scheduled backup is not due yet. Stalled: a Job has
    /// been unable to run for five minutes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
}

/// A finished backup.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MadeBackup {
    /// Time at which the backup finished, in UTC.
    pub time: Time,
    /// Name of the Job that created the backup.
    pub job: String,
    /// Backup number, which identifies the backup in a restore.
    pub number: i64,
    /// Number of records in the backup.
    pub records: i64,
    /// Total size in bytes, including data shared with older backups.
    pub bytes: i64,
    /// Bytes newly written for this backup.
    pub new_bytes: i64,
    /// Whether the backup contains every write that was acknowledged before it started.
    pub complete: bool,
    /// Members that did not respond, each with the cause. Writes acknowledged only by these members are
    /// missing from the backup.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub lacks: String,
    /// The reason that older backups were not pruned despite keep, for example that this backup is nearly empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prune_withheld: String,
}

/// A failed backup Job.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FailedBackup {
    /// Time at which the Job failed, in UTC.
    pub time: Time,
    /// Name of the Job.
    pub job: String,
    /// Cause of the failure.
    pub message: String,
}

/// The backup to restore into a new cluster.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Restore {
    /// The backup to restore, up to 512 characters: the backup destination, as in `to` of a DynamoBackup,
    /// followed by the backup number, such as s3://acme/demo/42. Use latest instead of a number for the
    /// newest backup, which fails if the destination has backups of several clusters or the newest is
    /// incomplete. Required. A change takes effect immediately until the restore is committed,
    /// and has no effect afterwards.
    #[schemars(length(min = 1, max = 512))]
    #[x_kube(
        validation = Rule::new("self.matches('^(s3|gs|az|claim)://[A-Za-z0-9][A-Za-z0-9._-]*(/[A-Za-z0-9._~=+@-]+)*/(latest|[0-9]+(-[0-9a-f]+)?)$')").message("restore.from must be a backup destination followed by a number or latest, such as \
             s3://acme/demo/latest or claim://backups/demo/42")
    )]
    pub from: String,
    /// Name of a Secret in this namespace, 1 to 253 characters, whose keys become environment variables, as
    /// in a DynamoBackup. Default: none; the pod uses its workload identity. A change takes effect only while
    /// the restore is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub credentials: Option<String>,
    /// The Secret with the age private key of an encrypted backup. Only the restore Job mounts it, and you
    /// can delete it after the restore. Default: none. A change takes effect only while the restore is in
    /// progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity_secret: Option<IdentitySecret>,
    /// Overrides to merge into the pods of the restore Job: metadata and spec as in a pod, such as
    /// tolerations, nodeSelector, labels, annotations, or resources of the dynamoctl container. Default:
    /// none; the container is then limited to 1 CPU and 1Gi of memory. Lists of named items are merged by
    /// name. A change takes effect only while the restore is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schemas::pod_template")]
    pub pod_template: Option<serde_json::Value>,
}

/// A Secret that contains an age identity file.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IdentitySecret {
    /// Name of a Secret in this namespace, 1 to 253 characters. Required. A change takes effect only while
    /// the restore is in progress.
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = "^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$")
    )]
    pub name: String,
    /// The Secret's key that holds the identity file, as age-keygen writes it, 1 to 253 characters. Default:
    /// identity. A change takes effect only while the restore is in progress.
    #[serde(default = "defaults::identity_key")]
    #[schemars(length(min = 1, max = 253), regex(pattern = "^[-._a-zA-Z0-9]+$"))]
    pub key: String,
}

/// The backup that a cluster was restored from.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoredBackup {
    /// Value of spec.restore.from that was restored, or the members' name for the backup if the spec does not
    /// name it.
    pub from: String,
    /// Time at which the operator found the restore finished, in UTC.
    pub time: Time,
    /// Number of the restored backup.
    pub number: i64,
    /// Number of records in the backup.
    pub records: i64,
    /// The backup's files that could not be restored. Absent if the restore is complete.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub missing: String,
}

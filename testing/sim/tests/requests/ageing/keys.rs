//! The writes of each step, and the exact values that they must produce. Steps are numbered from 1.

use std::collections::BTreeMap;

use anyhow::ensure;
use bytes::Bytes;
use dynamo_proto::{
    admin::{Bucket, SetBucketRequest, bucket::Conflict},
    v1::{self, field_update, typed_value::Value, update_request::Operation},
};
use dynamo_sim::host;

use super::{
    super::harness::{count, get, put, values},
    region::Node,
    wait_for,
};

pub(super) const KEY: &str = "aged";
/// Every this many steps, the updates of the set and the map are wide.
const WIDE_INTERVAL: usize = 4;
const WIDE_ENTRIES: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Siblings,
    Lww,
    Conditional,
    Counter,
    Set,
    Flag,
    Register,
    Map,
}

pub(super) const KINDS: [Kind; 8] = [
    Kind::Siblings,
    Kind::Lww,
    Kind::Conditional,
    Kind::Counter,
    Kind::Set,
    Kind::Flag,
    Kind::Register,
    Kind::Map,
];

fn names(prefix: &str, step: usize) -> Vec<Bytes> {
    let width = if step.is_multiple_of(WIDE_INTERVAL) {
        WIDE_ENTRIES
    } else {
        1
    };
    (0..width)
        .map(|number| format!("{prefix}-{number:03}").into())
        .collect()
}

/// Returns the set members and map fields that `step` adds and the next step removes, in ascending order.
fn temporary_names(step: usize) -> Vec<Bytes> {
    names(&format!("step-{step}"), step)
}

/// Returns the map's counters after `step`.
fn map_counts(step: usize) -> BTreeMap<Bytes, i64> {
    let wide_steps = i64::try_from(step / WIDE_INTERVAL).unwrap();
    let wide = names("total", WIDE_INTERVAL)
        .into_iter()
        .map(|name| (name, wide_steps));
    let mut counts: BTreeMap<Bytes, i64> = wide.filter(|_| wide_steps > 0).collect();
    counts.insert("total-000".into(), i64::try_from(step).unwrap());
    counts.extend(temporary_names(step).into_iter().map(|name| (name, 1)));
    counts
}

fn increment(name: Bytes, amount: i64) -> v1::FieldUpdate {
    v1::FieldUpdate {
        name,
        operation: Some(field_update::Operation::Increment(amount)),
    }
}

fn map_update(fields: impl Iterator<Item = v1::FieldUpdate>) -> Operation {
    Operation::Map(v1::MapUpdate {
        fields: fields.collect(),
    })
}

impl Kind {
    pub(super) fn bucket(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub(super) async fn create_bucket(self, node: &Node) {
        let rule = if self == Self::Conditional {
            Self::Siblings
        } else {
            self
        };
        let conflict = Conflict::from_str_name(&format!("CONFLICT_{rule:?}").to_uppercase());
        let bucket = Some(Bucket {
            name: self.bucket(),
            conflict: conflict.unwrap_or_default().into(),
            ..Bucket::default()
        });
        let request = SetBucketRequest { bucket, limits: None };
        wait_for("creating a bucket", async || {
            Ok(node.admin().set_bucket(request.clone()).await?)
        })
        .await;
    }

    /// Returns the value of a data type after `step`, or `None` for a plain value (the step's number).
    fn expected(self, step: usize) -> Option<Value> {
        let field = |(name, sum)| v1::MapField {
            name,
            value: Some(v1::TypedValue {
                value: Some(Value::Counter(sum)),
            }),
        };
        Some(match self {
            Self::Siblings | Self::Lww | Self::Conditional => return None,
            Self::Counter => Value::Counter(i64::try_from(step).unwrap()),
            Self::Set => Value::Set(v1::SetValue {
                members: temporary_names(step),
            }),
            Self::Flag => Value::Flag(is_enabled(step)),
            Self::Register => Value::Register(v1::RegisterValue {
                value: step.to_string().into(),
            }),
            Self::Map => Value::Map(v1::MapValue {
                fields: map_counts(step).into_iter().map(field).collect(),
            }),
        })
    }

    /// Returns the update of `step`, without its removals, or `None` for a plain value.
    fn update(self, step: usize) -> Option<Operation> {
        Some(match self {
            Self::Siblings | Self::Lww | Self::Conditional => return None,
            Self::Counter => Operation::Increment(1),
            Self::Set => Operation::Set(v1::SetUpdate {
                add: temporary_names(step),
                remove: Vec::new(),
            }),
            Self::Flag => Operation::Flag(is_enabled(step)),
            Self::Register => Operation::Register(step.to_string().into()),
            Self::Map => {
                let fields = temporary_names(step).into_iter().chain(names("total", step));
                map_update(fields.map(|name| increment(name, 1)))
            }
        })
    }

    /// Returns the removal of the temporary entries of `step`, if this kind has entries.
    fn removal(self, step: usize) -> Option<Operation> {
        let remove = temporary_names(step);
        match self {
            Self::Set => Some(Operation::Set(v1::SetUpdate {
                add: Vec::new(),
                remove,
            })),
            Self::Map => Some(map_update(remove.into_iter().map(|name| v1::FieldUpdate {
                name,
                operation: Some(field_update::Operation::Remove(true)),
            }))),
            _ => None,
        }
    }

    /// Waits until `node` returns exactly the value after `step`, and returns its context.
    pub(super) async fn wait_for_value(self, node: &Node, step: usize) -> Bytes {
        let request = v1::GetRequest {
            bucket: self.bucket(),
            r: count(3),
            ..get(KEY)
        };
        wait_for(&format!("reading {self:?} after step {step}"), async || {
            let response = node.kv().get(request.clone()).await?.into_inner();
            let is_exact = match self.expected(step) {
                None => values(&response) == [step.to_string()],
                value => response.typed == Some(v1::TypedValue { value }),
            };
            ensure!(is_exact, "wrong value: {response:?}");
            Ok(response.context)
        })
        .await
    }

    /// Checks the value of the previous step, and sends the writes of `step` to `node`.
    pub(super) async fn advance(self, node: &Node, step: usize) {
        let mut context = Bytes::new();
        if step > 1 {
            context = self.wait_for_value(node, step - 1).await;
            if let Some(removal) = self.removal(step - 1) {
                self.write(node, KEY, step, Some(removal), &context).await;
            }
        }
        self.write(node, KEY, step, self.update(step), &context).await;
    }

    /// Writes the contents after `step` to a new key, and returns the size of its record.
    pub(super) async fn fresh_bytes(self, node: &Node, step: usize) -> usize {
        let operation = match self {
            Self::Counter => Some(Operation::Increment(i64::try_from(step).unwrap())),
            Self::Map => Some(map_update(
                map_counts(step)
                    .into_iter()
                    .map(|(name, sum)| increment(name, sum)),
            )),
            _ => self.update(step),
        };
        let key = format!("fresh-{step}");
        self.write(node, &key, step, operation, &Bytes::new()).await;
        node.record_bytes(&self.bucket(), &key)
    }

    /// Sends an update, or without `operation` a put, and retries it with the same op ID as a client does.
    async fn write(self, node: &Node, key: &str, step: usize, operation: Option<Operation>, context: &Bytes) {
        // Writes are sequential and take time, so the start time is unique.
        let started_ms = host::now_ms();
        let op_id = Bytes::copy_from_slice(&u128::from(started_ms).to_be_bytes());
        wait_for(&format!("writing {self:?} in step {step}"), async || {
            let attempt = Some(v1::Attempt {
                retry_age_ms: (host::now_ms() - started_ms) as u32,
                ..v1::Attempt::default()
            });
            let (bucket, context, op_id) = (self.bucket(), context.clone(), op_id.clone());
            if operation.is_some() {
                let request = v1::UpdateRequest {
                    bucket,
                    key: key.to_owned().into(),
                    operation: operation.clone(),
                    context,
                    op_id,
                    w: count(3),
                    attempt,
                    ..v1::UpdateRequest::default()
                };
                node.kv().update(request).await?;
                return Ok(());
            }
            let request = v1::PutRequest {
                bucket,
                context,
                op_id,
                attempt,
                ..put(key, &step.to_string(), 3)
            };
            if self == Self::Conditional {
                // The next read detects a failed condition.
                node.kv().put_if(v1::PutIfRequest { put: Some(request) }).await?;
            } else {
                node.kv().put(request).await?;
            }
            Ok(())
        })
        .await;
    }
}

/// Returns the flag's value after `step`. The flag starts enabled, because disabling needs an existing value.
fn is_enabled(step: usize) -> bool {
    step == 1 || step.is_multiple_of(2)
}

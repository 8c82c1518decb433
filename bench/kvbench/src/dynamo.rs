//! The benchmark's Dynamo client.

use std::{
    collections::{HashMap, hash_map::RandomState},
    hash::BuildHasher as _,
    time::Duration,
};

use anyhow::Result;
use bytes::Bytes;
use dynamo_client::{Builder, Client, Context, Error, PutEntry, WriteOptions};
use futures::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;

use crate::Target;

const BUCKET: &str = "kvbench";

/// Number of lock shards of the context cache.
const SHARDS: usize = 64;

/// Deadline for requests to a node that may still be starting. It is short because the client's retry backoff
/// would otherwise count as the node's downtime.
const STARTUP_DEADLINE: Duration = Duration::from_millis(100);

pub(crate) struct DynamoTarget {
    client: Client,
    /// `None` with last-write-wins.
    contexts: Option<Contexts>,
}

/// Connects to `DYNAMO_ENDPOINT`. `KVBENCH_CONFLICT` is the bucket's conflict resolution rule.
pub(crate) async fn connect() -> Result<DynamoTarget> {
    let is_lww = std::env::var("KVBENCH_CONFLICT").is_ok_and(|rule| rule == "lww");
    Ok(DynamoTarget {
        client: Builder::from_env()?.connect().await?.with_bucket(BUCKET),
        contexts: (!is_lww).then(Contexts::default),
    })
}

impl DynamoTarget {
    async fn read(&self, key: &Bytes) -> Result<Context, Error> {
        let context = self.client.get(key).await?.context;
        if let Some(contexts) = &self.contexts {
            contexts.put(key.clone(), context.clone());
        }
        Ok(context)
    }

    async fn write(&self, key: Bytes, value: Bytes, context: &Context) -> Result<()> {
        let written = self.client.put(&key, value, context).await?;
        if let Some(contexts) = &self.contexts {
            contexts.put(key, written.context);
        }
        Ok(())
    }
}

impl Target for DynamoTarget {
    fn put(&self, key: Bytes, value: Bytes) -> BoxFuture<'_, Result<()>> {
        let taken = self.contexts.as_ref().map(|contexts| contexts.take(&key));
        match taken.unwrap_or_else(|| Some(Context::default())) {
            Some(context) => async move { self.write(key, value, &context).await }.boxed(),
            None => self.read_modify_write(key, value),
        }
    }

    fn insert_all(&self, records: Vec<(Bytes, Bytes)>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let entries = records.into_iter().map(|(key, value)| PutEntry::new(key, value));
            let results = self.client.batch_put(entries, &WriteOptions::default()).await;
            Ok(results.into_iter().try_for_each(|result| result.map(drop))?)
        })
    }

    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<()>> {
        async move { Ok(self.read(&key).await.map(drop)?) }.boxed()
    }

    fn get_from(&self, endpoint: String, key: Bytes) -> BoxFuture<'_, Result<()>> {
        let builder = Client::builder().endpoint(endpoint).ring_aware(false);
        Box::pin(async move {
            let client = builder.deadline(STARTUP_DEADLINE).connect().await?;
            client.with_bucket(BUCKET).get(key).await?;
            Ok(())
        })
    }

    fn read_modify_write(&self, key: Bytes, value: Bytes) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let context = match self.read(&key).await {
                // The retry of a failed insert.
                Err(Error::NotFound { .. }) => Context::default(),
                result => result?,
            };
            self.write(key, value, &context).await
        })
    }
}

/// The latest causal context of each key. Each context serves one put: concurrent puts that shared it would
/// leave siblings that no later put supersedes, until the key reaches the sibling limit.
struct Contexts {
    hasher: RandomState,
    shards: Vec<Mutex<HashMap<Bytes, Option<Context>>>>,
}

impl Default for Contexts {
    fn default() -> Self {
        Self {
            hasher: RandomState::new(),
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
        }
    }
}

impl Contexts {
    /// Takes the key's context, which is empty for a new key. Returns `None` if another put has taken it; the
    /// caller must then read the key.
    fn take(&self, key: &Bytes) -> Option<Context> {
        let previous = self.shard(key).lock().insert(key.clone(), None);
        previous.unwrap_or_else(|| Some(Context::default()))
    }

    fn put(&self, key: Bytes, context: Context) {
        self.shard(&key).lock().insert(key, Some(context));
    }

    fn shard(&self, key: &Bytes) -> &Mutex<HashMap<Bytes, Option<Context>>> {
        &self.shards[self.hasher.hash_one(key) as usize % SHARDS]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_puts_do_not_share_a_context() {
        let (contexts, key) = (Contexts::default(), Bytes::from_static(b"key"));
        assert_eq!(contexts.take(&key), Some(Context::default()));
        assert_eq!(contexts.take(&key), None);
        contexts.put(key.clone(), Context::default());
        assert_eq!(contexts.take(&key), Some(Context::default()));
        assert_eq!(contexts.take(&key), None);
    }
}

//! The benchmark's Dynamo client.

use std::{
    collections::{HashMap, hash_map::RandomState},
    hash::BuildHasher as _,
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use bytes::Bytes;
use dynamo_client::{Builder, Client, Context, Coordination, Error, Found};
use futures::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;

use crate::{
    servers::dynamo::BUCKET,
    system::{Conflict, Route, SiblingCounts, SystemConfig, Target},
};

/// Number of lock shards of the context cache.
const SHARDS: usize = 64;

/// Deadline for requests to a node that may still be starting. It is short because the client's retry backoff
/// would otherwise count as the node's downtime.
const STARTUP_DEADLINE: Duration = Duration::from_millis(100);

struct DynamoTarget {
    client: Client,
    /// `None` with last-write-wins.
    contexts: Option<Arc<Contexts>>,
    siblings: Mutex<SiblingCounts>,
}

pub(crate) async fn connect(
    endpoints: Vec<String>,
    credentials: Option<&Path>,
    shape: SystemConfig,
    contexts: Arc<Contexts>,
) -> Result<Arc<dyn Target>> {
    let coordination = match shape.route {
        Route::Client => Coordination::Client,
        Route::Owner | Route::Random => Coordination::Server,
    };
    let builder = Client::builder()
        .endpoints(endpoints)
        .ring_aware(shape.route != Route::Random)
        .coordination(coordination);
    build_target(builder, credentials, shape, contexts).await
}

/// Connects to a single node, which may still be starting.
pub(crate) async fn connect_to(
    endpoint: String,
    credentials: Option<&Path>,
    shape: SystemConfig,
    contexts: Arc<Contexts>,
) -> Result<Arc<dyn Target>> {
    let builder = Client::builder()
        .endpoint(endpoint)
        .ring_aware(false)
        .deadline(STARTUP_DEADLINE);
    build_target(builder, credentials, shape, contexts).await
}

async fn build_target(
    mut builder: Builder,
    credentials: Option<&Path>,
    shape: SystemConfig,
    contexts: Arc<Contexts>,
) -> Result<Arc<dyn Target>> {
    if let Some(dir) = credentials {
        builder = builder.credentials(dir);
    }
    let client = builder.connect().await?.with_bucket(BUCKET);
    Ok(Arc::new(DynamoTarget {
        client,
        contexts: (shape.conflict == Conflict::Siblings).then_some(contexts),
        siblings: Mutex::default(),
    }))
}

impl DynamoTarget {
    async fn read(&self, key: &Bytes) -> Result<Option<Found>> {
        let found = match self.client.get(key).await {
            Ok(found) => found,
            Err(Error::NotFound { .. }) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        self.siblings.lock().record(found.versions.len());
        if let Some(contexts) = &self.contexts {
            contexts.put(key.clone(), found.context.clone());
        }
        Ok(Some(found))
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

    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>>> {
        let found = async move {
            Ok(self
                .read(&key)
                .await?
                .and_then(|found| found.values().next().cloned()))
        };
        found.boxed()
    }

    fn read_modify_write(&self, key: Bytes, value: Bytes) -> BoxFuture<'_, Result<()>> {
        async move {
            let context = self.read(&key).await?.map(|found| found.context);
            self.write(key, value, &context.unwrap_or_default()).await
        }
        .boxed()
    }

    fn put_if(&self, key: Bytes, value: Bytes, context: Context) -> BoxFuture<'_, Result<Context>> {
        async move { Ok(self.client.put_if(&key, value, &context).await?.context) }.boxed()
    }

    fn hedges(&self) -> Option<u64> {
        Some(self.client.stats().hedged)
    }

    fn siblings(&self) -> Option<SiblingCounts> {
        Some(*self.siblings.lock())
    }
}

/// The latest causal context of each key. Each context serves one put: concurrent puts that shared it would
/// leave siblings that no later put supersedes, until the key reaches the sibling limit. All clients of a
/// cluster share the contexts.
pub(crate) struct Contexts {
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

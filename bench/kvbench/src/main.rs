//! The load program of the YCSB benchmarks, for Dynamo and Cassandra. It reads one job per line of input, and
//! prints one result per line, both as JSON. `bench/README.md` describes the format.

mod cassandra;
mod dynamo;
mod workload;
mod zipf;

use std::{env, sync::Arc};

use anyhow::Result;
use bytes::Bytes;
use futures::{
    TryFutureExt as _,
    future::{BoxFuture, try_join_all},
};

/// A client of the system under test. All requests use quorums.
trait Target: Send + Sync {
    fn put(&self, key: Bytes, value: Bytes) -> BoxFuture<'_, Result<()>>;

    /// Writes new records in the system's cheapest way.
    fn insert_all(&self, records: Vec<(Bytes, Bytes)>) -> BoxFuture<'_, Result<()>> {
        let puts = records.into_iter().map(|(key, value)| self.put(key, value));
        Box::pin(try_join_all(puts).map_ok(drop))
    }

    /// Reads a record. A missing record is an error.
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<()>>;

    /// Reads a record through a new connection to one server, which may still be starting.
    fn get_from(&self, endpoint: String, key: Bytes) -> BoxFuture<'_, Result<()>>;

    fn read_modify_write(&self, key: Bytes, value: Bytes) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.get(key.clone()).await?;
            self.put(key, value).await
        })
    }
}

fn main() -> Result<()> {
    // Runs ahead of the servers if permitted, so that latencies exclude the client's wait for a core. The
    // runtime's threads inherit the priority.
    let _ = rustix::process::setpriority_process(None, -10);
    let runtime = tokio::runtime::Runtime::new()?;
    let target: Arc<dyn Target> = match env::var("PEER_ENDPOINTS") {
        Ok(endpoints) => Arc::new(runtime.block_on(cassandra::connect(&endpoints))?),
        Err(_) => Arc::new(runtime.block_on(dynamo::connect())?),
    };
    for line in std::io::stdin().lines() {
        let job: workload::YcsbJob = serde_json::from_str(&line?)?;
        let result = runtime.block_on(job.run(Arc::clone(&target)));
        println!("{}", serde_json::to_string(&result)?);
    }
    Ok(())
}

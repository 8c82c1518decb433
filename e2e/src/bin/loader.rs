//! `dynamo-loader`: generates load from inside the Kubernetes cluster and verifies acknowledged writes. For
//! tests only.

use std::{path::PathBuf, process::ExitCode, time::Duration};

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use dynamo_client::Client;
use dynamo_e2e::{
    history::{self, Plan},
    plain_grpc, records,
    report::Line,
    wait::{self, PollResult},
    worker_pool::WorkerPool,
    workload,
};

/// Puts load on a Dynamo cluster, and checks that every acknowledged write can be read; prints JSON lines.
#[derive(Debug, Parser)]
#[command(name = "dynamo-loader", version)]
struct Cli {
    /// Client address of any node or of the Service, as host:port.
    #[arg(long)]
    endpoint: String,
    /// Deadline of one operation in seconds, including retries [default: 2, or 30 for `load` and `verify`].
    #[arg(long, global = true)]
    deadline_s: Option<u64>,
    #[command(subcommand)]
    mode: Mode,
}

#[derive(Debug, Subcommand)]
enum Mode {
    /// Puts every record, then reads all of them back.
    Load(Records),
    /// Reads every record, and checks its value.
    Verify(Records),
    /// Writes, reads and updates at a steady rate until signalled to stop, then verifies all acknowledged
    /// writes.
    Steady {
        /// Bucket to write to. Set its key `signal` to `stop` to end the load, or to `verify` for an
        /// additional verification.
        #[arg(long, default_value = "steady")]
        bucket: String,
        /// Number of operations per second.
        #[arg(long, default_value_t = 100)]
        rate: u32,
        /// Number of concurrent operations.
        #[arg(long, default_value_t = 8)]
        workers: u32,
    },
    /// Like `steady`, but with plain gRPC clients that do not retry failed calls.
    Plain {
        /// Bucket to write to. Set its key `signal` to `stop` to end the load.
        #[arg(long, default_value = "plain")]
        bucket: String,
        /// Idle seconds after which a client sends a gRPC keepalive ping; 0 disables pings.
        #[arg(long, default_value_t = 0)]
        ping_s: u64,
    },
    /// Writes, and checks the history of all operations at the end.
    ///
    /// The key `signal` in the bucket `soak-keys` controls it: its value `stop` ends the writes, and its value
    /// `judge` starts the check.
    History {
        /// Seed of the random choices: the same seed gives the same choices.
        #[arg(long)]
        seed: u64,
        /// Number of keys. A tenth as many counters are used in addition.
        #[arg(long, default_value_t = 1000)]
        keys: u64,
        /// Number of operations per second.
        #[arg(long, default_value_t = 60)]
        rate: u32,
        /// Number of concurrent operations.
        #[arg(long, default_value_t = 8)]
        writers: u32,
    },
}

#[derive(Debug, clap::Args)]
struct Records {
    /// File with one record per line: key, tab, value.
    #[arg(long)]
    file: PathBuf,
    /// Bucket of the records.
    #[arg(long)]
    bucket: String,
    /// Use only this many records from the start of the file.
    #[arg(long)]
    first: Option<usize>,
}

impl Records {
    fn read(&self) -> anyhow::Result<Vec<records::Record>> {
        let text = std::fs::read_to_string(&self.file)
            .with_context(|| format!("cannot read {}", self.file.display()))?;
        let mut records = records::decode(&text)?;
        records.truncate(self.first.unwrap_or(usize::MAX));
        Ok(records)
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Cli::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("dynamo-loader: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(cli: Cli) -> anyhow::Result<()> {
    // `load` and `verify` saturate the machine, and check the data and not the latency.
    let is_bulk = matches!(cli.mode, Mode::Load(_) | Mode::Verify(_));
    let deadline = Duration::from_secs(cli.deadline_s.unwrap_or(if is_bulk { 30 } else { 2 }));
    let client = wait::until("the cluster returns its ring", Duration::from_mins(1), || async {
        let builder = Client::builder().endpoint(&cli.endpoint);
        Ok(PollResult::Done(builder.deadline(deadline).connect().await?))
    })
    .await?;
    match cli.mode {
        Mode::Load(args) => {
            let (client, records) = (client.with_bucket(&args.bucket), args.read()?);
            workload::load(&client, &records).await.print();
            workload::verify(&client, &records).await.print();
        }
        Mode::Verify(args) => {
            let line: Line = workload::verify(&client.with_bucket(&args.bucket), &args.read()?).await;
            line.print();
        }
        Mode::Steady {
            bucket,
            rate,
            workers,
        } => {
            workload::run_steady(client.with_bucket(&bucket), WorkerPool { workers, rate })
                .await
                .print();
        }
        Mode::Plain { bucket, ping_s } => {
            let ping = (ping_s > 0).then(|| Duration::from_secs(ping_s));
            plain_grpc::run(&cli.endpoint, ping, &client.with_bucket(&bucket), &bucket)
                .await?
                .print();
        }
        Mode::History {
            seed,
            keys,
            rate,
            writers: workers,
        } => {
            let pool = WorkerPool { workers, rate };
            history::run(&client, &Plan { seed, keys, pool }).await.print();
        }
    }
    Ok(())
}

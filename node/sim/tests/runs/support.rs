//! What the scripted runs share.

use std::process::Command;

use dynamo_core::coordinator::ReadRepair;
use dynamo_sim::host::net::NetworkQuality;
use dynamo_sim::knobs::{Mix, SEGMENT_LIFE_MS};
use dynamo_sim::nemesis::Fault;
use dynamo_sim::{Job, Knobs, Report};

/// Many deletes, so that tombstones come and go.
pub(crate) const DELETES: Mix = Mix {
    register: 2,
    delete: 4,
    blind: 0,
    read: 1,
    expiring: 0,
};

pub(crate) fn program() -> Command {
    Command::new(env!("CARGO_BIN_EXE_dynamo-sim"))
}

pub(crate) fn job(knobs: &Knobs, plan: &[(u64, Fault)]) -> Job {
    Job {
        knobs: knobs.clone(),
        plan: plan.to_vec(),
        trace: std::env::var_os("DYNAMO_TEST_TRACE").is_some(),
    }
}

/// Five nodes in three zones, N = 3, R = W = 2, a quick network, and no liveness phase.
pub(crate) fn cluster(seed: u64) -> Knobs {
    Knobs {
        nodes: 5,
        zones: 3,
        n: 3,
        r: 2,
        w: 2,
        strict: false,
        partitions: 8,
        sync_interval_ms: None,
        read_repair: ReadRepair::Async,
        clients: 6,
        keys: 12,
        hot: 200,
        mix: Mix {
            register: 5,
            delete: 1,
            read: 1,
            ..Mix::default()
        },
        think_ms: 80,
        timeout_ms: 1000,
        call_timeout_ms: 300,
        quality: NetworkQuality {
            loss: 0,
            delay_mean_us: 1000,
            segment_life_ms: SEGMENT_LIFE_MS,
        },
        safety_ms: 10_000,
        liveness_ms: 0,
        hint_bytes_max: 1 << 20,
        exchange_interval_ms: 2000,
        grace_ms: 2500,
        write_ms: 1,
        classes: Vec::new(),
        ..Knobs::plain(seed)
    }
}

/// Runs a plan that breaks no invariant.
pub(crate) fn holds(knobs: &Knobs, plan: &[(u64, Fault)]) -> Report {
    let report = job(knobs, plan).run(program()).unwrap();
    assert_eq!(report.violations, [], "seed {}, {plan:?}", knobs.seed);
    assert!(report.stats.acked > 50, "little was written: {:?}", report.stats);
    assert!(report.quiet_after_ms <= 60_000, "{} ms", report.quiet_after_ms);
    report
}

//! Observable metrics, which are read from other components at scrape time: multiplexed stream traffic, store
//! and disk statistics, peer reachability, and the idle time of a ring transition.

use std::sync::Arc;

use dynamo_mux::{MessageCounters, Traffic};
use dynamo_storage::{DiskUsage, Store, StoreCounters};
use opentelemetry::{KeyValue, metrics::Meter};
use parking_lot::Mutex;

use crate::limit::Limit;

/// The other members, each with whether it is reachable from this node.
pub(super) type PeerReachability = Arc<Mutex<Vec<(String, bool)>>>;

/// Registers the gauge for [`PeerReachability`]. The gauge is observable so that the series of a removed peer
/// disappears: the SDK exports an observed value once, but keeps a recorded value forever (`aggregate_fn` in
/// `metrics/pipeline.rs` of `opentelemetry_sdk`).
pub(super) fn peers(meter: &Meter) -> PeerReachability {
    let peers = PeerReachability::default();
    let shared = Arc::clone(&peers);
    let observe = move |gauge: &dyn opentelemetry::metrics::AsyncInstrument<u64>| {
        for (peer, up) in shared.lock().iter() {
            gauge.observe(u64::from(*up), &[KeyValue::new("peer", peer.clone())]);
        }
    };
    meter
        .u64_observable_gauge("dynamo_peer_up")
        .with_description("1 if the peer is reachable from this node")
        .with_callback(observe)
        .build();
    peers
}

/// Tracks how long the current ring transition has made no progress, based on this node's view at each
/// update.
#[derive(Debug)]
pub(super) struct TransitionIdleTime(Arc<Mutex<Option<LastProgress>>>);

#[derive(Debug, Clone, Copy)]
struct LastProgress {
    epoch: u64,
    steps: usize,
    since_ms: u64,
    idle_ms: u64,
}

impl TransitionIdleTime {
    /// Registers the gauge `dynamo_ring_change_idle_seconds`, which has a value only during a ring
    /// transition.
    pub(super) fn new(meter: &Meter) -> Self {
        let progress = Arc::new(Mutex::new(None::<LastProgress>));
        let shared = Arc::clone(&progress);
        meter
            .u64_observable_gauge("dynamo_ring_change_idle_seconds")
            .with_description(
                "Seconds since any member completed a step of the ring transition; absent outside a \
                 transition",
            )
            .with_callback(move |gauge| {
                if let Some(progress) = *shared.lock() {
                    gauge.observe(progress.idle_ms / 1000, &[]);
                }
            })
            .build();
        Self(progress)
    }

    /// Updates the time for which the ring transition has made no progress. `change` is the epoch of the next
    /// ring and the total number of steps that members have completed, or `None` outside a transition.
    pub(super) fn update(&self, change: Option<(u64, usize)>, now_ms: u64) {
        let mut progress = self.0.lock();
        *progress = change.map(|(epoch, steps)| match *progress {
            // A member that lost its disk repeats its steps, which does not count as progress.
            Some(before) if before.epoch == epoch && steps <= before.steps => LastProgress {
                idle_ms: now_ms.saturating_sub(before.since_ms),
                ..before
            },
            _ => LastProgress {
                epoch,
                steps,
                since_ms: now_ms,
                idle_ms: 0,
            },
        });
    }
}

/// Registers the counters of multiplexed request streams, labelled by the kind of requester.
pub(super) fn traffic(meter: &Meter, streams: &[(&'static str, Arc<Traffic>); 2]) {
    let counter =
        |name: &'static str, text: &'static str, read: fn(&MessageCounters) -> u64, sent_only: bool| {
            let streams = streams.clone();
            let observe = move |counter: &dyn opentelemetry::metrics::AsyncInstrument<u64>| {
                for (from, traffic) in &streams {
                    for (direction, kind, flow) in flows(traffic) {
                        let labels = [
                            KeyValue::new("direction", direction),
                            KeyValue::new("from", *from),
                            KeyValue::new("kind", kind),
                        ];
                        if direction == "sent" || !sent_only {
                            counter.observe(read(flow), &labels);
                        }
                    }
                }
            };
            meter
                .u64_observable_counter(name)
                .with_description(text)
                .with_callback(observe)
                .build();
        };
    counter(
        "dynamo_stream_messages",
        "Messages on multiplexed client and replica streams, by requester, direction and kind",
        MessageCounters::messages,
        false,
    );
    counter(
        "dynamo_stream_message_entries",
        "Requests and responses in stream messages",
        MessageCounters::entries,
        false,
    );
    counter(
        "dynamo_stream_message_bytes",
        "Encoded bytes of the stream messages that this node has sent",
        MessageCounters::bytes,
        true,
    );
}

fn flows(traffic: &Traffic) -> [(&'static str, &'static str, &MessageCounters); 4] {
    [
        ("sent", "requests", &traffic.requests_sent),
        ("received", "requests", &traffic.requests_received),
        ("sent", "answers", &traffic.responses_sent),
        ("received", "answers", &traffic.responses_received),
    ]
}

/// Registers the stores' internal counters, labelled by store name.
pub(super) fn stores(meter: &Meter, stores: &[(&'static str, Arc<dyn Store>); 2]) {
    let counter = |name: &'static str, text: &'static str, read: fn(&StoreCounters) -> u64| {
        let stores = stores.clone();
        let observe = move |counter: &dyn opentelemetry::metrics::AsyncInstrument<u64>| {
            for (label, store) in &stores {
                counter.observe(read(&store.counters()), &[KeyValue::new("store", *label)]);
            }
        };
        meter
            .u64_observable_counter(name)
            .with_description(text)
            .with_callback(observe)
            .build();
    };
    counter(
        "dynamo_store_reads",
        "Keys looked up in a store, found or not",
        |counters| counters.reads,
    );
    counter(
        "dynamo_store_read_bytes",
        "Bytes of the values that were found",
        |counters| counters.read_bytes,
    );
    counter("dynamo_store_batches", "Batches written to a store", |counters| {
        counters.batches
    });
    counter(
        "dynamo_store_changes",
        "Keys put or deleted by batches written to a store",
        |counters| counters.changes,
    );
    counter(
        "dynamo_store_log_bytes",
        "Bytes written to a store's write-ahead log",
        |counters| counters.log_bytes,
    );
    counter(
        "dynamo_store_log_syncs",
        "Syncs of a store's write-ahead log",
        |counters| counters.log_syncs,
    );
}

/// Registers `dynamo_limit_reached_total`, with one series for each [`Limit`].
pub(super) fn limits(meter: &Meter) {
    meter
        .u64_observable_counter("dynamo_limit_reached")
        .with_description("Times that a limit was reached; docs/limits.md describes each limit")
        .with_callback(|counter| {
            for (label, count) in Limit::counts() {
                counter.observe(count, &[KeyValue::new("limit", label)]);
            }
        })
        .build();
}

/// Registers the counter of log lines that the process has dropped.
pub(super) fn dropped_log_lines(meter: &Meter) {
    meter
        .u64_observable_counter("dynamo_log_lines_dropped")
        .with_description("Log lines that were not written")
        .with_callback(dynamo_daemon::log::observe_dropped_lines)
        .build();
}

/// Registers gauges for the disk that holds `store`. They have no value if the store has no disk.
pub(super) fn disk(meter: &Meter, store: &Arc<dyn Store>) {
    let gauge = |name: &'static str, text: &'static str, read: fn(&DiskUsage) -> u64| {
        let store = Arc::clone(store);
        let observe = move |gauge: &dyn opentelemetry::metrics::AsyncInstrument<u64>| {
            if let Some(disk) = store.health().ok().and_then(|health| health.disk) {
                gauge.observe(read(&disk), &[]);
            }
        };
        meter
            .u64_observable_gauge(name)
            .with_description(text)
            .with_callback(observe)
            .build();
    };
    gauge(
        "dynamo_disk_free_bytes",
        "Bytes that are free on the disk",
        |disk| disk.free_bytes,
    );
    gauge("dynamo_disk_bytes", "Size of the disk", |disk| disk.total_bytes);
}

#[cfg(test)]
mod tests {
    use opentelemetry::metrics::MeterProvider as _;
    use opentelemetry_sdk::metrics::SdkMeterProvider;

    use super::*;

    #[test]
    fn ring_transition_idle_time_resets_only_on_new_progress() {
        let change = TransitionIdleTime::new(&SdkMeterProvider::default().meter("test"));
        let idle_ms = |state, now_ms| {
            change.update(state, now_ms);
            change.0.lock().map(|progress| progress.idle_ms)
        };
        assert_eq!(idle_ms(None, 1000), None);
        assert_eq!(idle_ms(Some((2, 0)), 2000), Some(0));
        assert_eq!(idle_ms(Some((2, 0)), 5000), Some(3000));
        assert_eq!(idle_ms(Some((2, 3)), 6000), Some(0), "three steps");
        assert_eq!(idle_ms(Some((2, 2)), 7000), Some(1000), "a member lost its disk");
        assert_eq!(idle_ms(Some((2, 3)), 8000), Some(2000), "and took its step again");
        assert_eq!(
            idle_ms(Some((3, 0)), 9000),
            Some(0),
            "another ring takes its place"
        );
        assert_eq!(idle_ms(None, 10_000), None, "all read from it");
    }
}

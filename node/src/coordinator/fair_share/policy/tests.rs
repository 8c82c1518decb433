use std::collections::VecDeque;

use super::*;

/// The time that the modelled node needs for one request.
const SERVICE_US: u64 = 200;
/// The time from the end of the service to the reply, during which the node can serve other requests.
const NETWORK_US: u64 = 800;

#[derive(Default)]
struct Outcome {
    light_p99_us: u64,
    bulk_per_s: u64,
}

/// Models a node with one FIFO server for a minute. A light client sends 100 requests per second to
/// `light_bucket`. From the tenth second, `callers` send requests to the bucket `bulk` in a closed loop.
fn run(callers: usize, light_bucket: Option<&str>) -> Outcome {
    let mut scheduler = Scheduler::<()>::default();
    let mut running = VecDeque::<(FlowId, Started, u64, u64, bool)>::new();
    let (mut free_at_us, mut idle_callers, mut bulk_requests) = (0, callers, 0);
    let mut latencies = Vec::new();
    for now_us in (1_000_000..61_000_000).step_by(100) {
        let now_ms = now_us / 1000;
        let mut starts = Vec::new();
        while let Some((flow, started, from_us, _, is_bulk)) = running.pop_front_if(|next| next.3 <= now_us) {
            scheduler.on_success(flow, started, now_us - from_us, now_ms);
            scheduler.leave(flow, 1, Some(started), now_ms);
            while let Some(((), started)) = scheduler.start_next(flow, now_ms) {
                starts.push((flow, started, true));
            }
            if is_bulk {
                idle_callers += 1;
                bulk_requests += 1;
            } else if now_ms >= 11_000 {
                latencies.push(now_us - from_us);
            }
        }
        let light = light_bucket.filter(|_| now_us % 10_000 == 0);
        let bulk = if now_ms >= 11_000 {
            std::mem::take(&mut idle_callers)
        } else {
            0
        };
        let arrivals = light.map(|bucket| (bucket, false)).into_iter();
        for (bucket, is_bulk) in arrivals.chain(std::iter::repeat_n(("bulk", true), bulk)) {
            match scheduler.enter(bucket, is_bulk, 1, now_ms).unwrap() {
                (flow, Entered::Started { started, .. }) => starts.push((flow, started, is_bulk)),
                (flow, Entered::MustWait) => {
                    assert!(is_bulk, "a light request had to wait");
                    scheduler.enqueue(flow, ());
                }
            }
        }
        for (flow, started, is_bulk) in starts {
            free_at_us = free_at_us.max(now_us) + SERVICE_US;
            running.push_back((flow, started, now_us, free_at_us + NETWORK_US, is_bulk));
        }
    }
    latencies.sort_unstable();
    Outcome {
        light_p99_us: latencies.get(latencies.len() * 99 / 100).copied().unwrap_or(0),
        bulk_per_s: bulk_requests / 50,
    }
}

#[test]
fn bulk_load_about_doubles_the_latency_of_another_bucket_and_keeps_most_of_its_rate() {
    assert_eq!(run(0, Some("light")).light_p99_us, 1000);
    for callers in [32, 256] {
        let outcome = run(callers, Some("light"));
        assert!(
            outcome.light_p99_us <= 2200,
            "{callers}: {}",
            outcome.light_p99_us
        );
        assert!(outcome.bulk_per_s >= 4000, "{callers}: {}", outcome.bulk_per_s);
    }
}

#[test]
fn bucket_that_is_alone_on_a_node_is_not_limited() {
    assert!(run(256, None).bulk_per_s >= 4990);
    assert!(run(256, Some("bulk")).light_p99_us > 50_000);
}

/// Returns a scheduler that has lowered the limit to its minimum at 10 s, and the bulk load's flow, which has
/// 200 keys of batches in flight.
fn limited() -> (Scheduler<()>, FlowId) {
    let mut scheduler = Scheduler::default();
    let (bulk, _) = (0..200)
        .filter_map(|_| scheduler.enter("bulk", true, 100, 9500))
        .last()
        .unwrap();
    for now_ms in [9998, 9999, 10_000] {
        let (
            flow,
            Entered::Started {
                started,
                is_protected,
            },
        ) = scheduler.enter("light", false, 1, now_ms).unwrap()
        else {
            panic!("a light request had to wait");
        };
        assert!(is_protected);
        scheduler.on_success(flow, started, 100_000, now_ms);
        scheduler.leave(flow, 1, Some(started), now_ms);
    }
    (scheduler, bulk)
}

/// Sends `count` requests of the bulk load, and returns how many requests start.
fn send(scheduler: &mut Scheduler<()>, flow: FlowId, count: usize, batch_keys: usize, now_ms: u64) -> usize {
    let mut started = 0;
    for _ in 0..count {
        match scheduler.enter("bulk", true, batch_keys, now_ms).unwrap() {
            (_, Entered::Started { .. }) => started += 1,
            (_, Entered::MustWait) => drop(scheduler.enqueue(flow, ())),
        }
    }
    started + std::iter::from_fn(|| scheduler.start_next(flow, now_ms)).count()
}

#[test]
fn stuck_request_does_not_hold_up_its_flow_and_the_limit_ends_with_the_light_workload() {
    let (mut scheduler, flow) = limited();
    assert_eq!(send(&mut scheduler, flow, 10, 100, 10_000), 1);
    assert_eq!(send(&mut scheduler, flow, 1, 100, 10_199), 0);
    assert_eq!(send(&mut scheduler, flow, 1, 100, 10_200), 1);
    assert_eq!(send(&mut scheduler, flow, 0, 100, 15_000), 10);
}

#[test]
fn limit_below_one_pauses_between_requests_unless_the_flow_has_many_callers() {
    for (callers, latency_us, pause_us) in [
        (2, 2000, 6000),
        (2, 50_000, 20_000),
        (31, 2000, 2000),
        (63, 2000, 0),
    ] {
        let (mut scheduler, flow) = limited();
        let running = scheduler.start(flow, 10_000);
        assert_eq!(send(&mut scheduler, flow, callers, 1, 10_000), 0);
        scheduler.on_success(flow, running, latency_us, 10_002);
        scheduler.leave(flow, 100, Some(running), 10_002);
        let ((), next) = scheduler.start_next(flow, 10_002).unwrap();
        assert_eq!(next.pause_us, pause_us, "{callers} callers");
        assert!(scheduler.start_next(flow, 10_002).is_none());
    }
}

/// Runs one read that succeeds after `latency_us`.
fn read(scheduler: &mut Scheduler<()>, bucket: &str, latency_us: u64, now_ms: u64) {
    let Some((flow, Entered::Started { started, .. })) = scheduler.enter(bucket, false, 1, now_ms) else {
        panic!("a light request had to wait");
    };
    scheduler.on_success(flow, started, latency_us, now_ms);
    scheduler.leave(flow, 1, Some(started), now_ms);
}

fn peer_load() -> BulkLoads {
    BulkLoads {
        buckets: vec!["bulk".to_owned()],
        running: 32,
    }
}

#[test]
fn node_without_a_light_flow_follows_a_peer_until_its_limit_expires() {
    let mut scheduler = Scheduler::<()>::default();
    let (flow, _) = scheduler.enter("bulk", true, 100, 1000).unwrap();
    assert!(scheduler.take_report(1000).is_none());
    assert_eq!(send(&mut scheduler, flow, 199, 100, 1000), 199);
    let report = scheduler.take_report(1000).unwrap();
    assert_eq!((report.buckets, report.running), (peer_load().buckets, 200));

    scheduler.on_peer_limit(Some(3.0), 1200);
    assert_eq!(send(&mut scheduler, flow, 10, 100, 1200), 3);
    assert_eq!(send(&mut scheduler, flow, 0, 100, 2200), 7);
}

#[test]
fn occasional_light_request_does_not_keep_a_node_from_following_a_peer() {
    let mut scheduler = Scheduler::<()>::default();
    read(&mut scheduler, "light", 1000, 1000);
    let (flow, _) = scheduler.enter("bulk", true, 100, 1000).unwrap();
    send(&mut scheduler, flow, 199, 100, 1000);
    assert!(scheduler.take_report(1199).is_none());
    assert!(scheduler.take_report(1200).is_some());
    scheduler.on_peer_limit(Some(3.0), 1200);
    assert_eq!(send(&mut scheduler, flow, 0, 100, 1200), 3);
    scheduler.on_peer_limit(None, 1200);
    assert!(send(&mut scheduler, flow, 0, 100, 1200) > 0);
}

#[test]
fn peer_load_is_limited_only_by_other_buckets_and_is_not_reported_again() {
    let mut scheduler = Scheduler::<()>::default();
    read(&mut scheduler, "bulk", 1000, 1000);
    assert_eq!(scheduler.on_report(&peer_load(), 1100), None);
    read(&mut scheduler, "bulk", 100_000, 1150);
    assert_eq!(scheduler.on_report(&peer_load(), 1200), None);
    assert!(scheduler.take_report(1200).is_none());

    read(&mut scheduler, "light", 100_000, 1250);
    assert_eq!(scheduler.on_report(&peer_load(), 1300), Some(4.0));
    assert_eq!(scheduler.on_report(&peer_load(), 1250 + LIGHT_LINGER_MS), None);
}

#[test]
fn delay_before_the_first_report_of_a_peer_load_does_not_become_the_baseline() {
    // The light flow starts before or during the bulk load.
    for first_ms in [1000, 20_000] {
        let mut scheduler = Scheduler::<()>::default();
        for now_ms in (first_ms..22_000).step_by(10) {
            let latency_us = if now_ms < 20_000 { 1000 } else { 50_000 };
            read(&mut scheduler, "light", latency_us, now_ms);
        }
        assert_eq!(scheduler.on_report(&peer_load(), 22_000), Some(LIMIT_INITIAL));
        read(&mut scheduler, "light", 50_000, 22_010);
        assert_eq!(scheduler.on_report(&peer_load(), 22_100), Some(4.0));
    }
}

#[test]
fn usual_outliers_of_a_light_flow_do_not_lower_the_limit() {
    let mut scheduler = Scheduler::<()>::default();
    for now_ms in (1000..40_000).step_by(10) {
        if now_ms >= 30_000 {
            assert_eq!(scheduler.on_report(&peer_load(), now_ms), Some(LIMIT_INITIAL));
        }
        let latency_us = if now_ms % 200 == 0 { 10_000 } else { 500 };
        read(&mut scheduler, "light", latency_us, now_ms);
    }
}

#[test]
fn bucket_that_becomes_a_bulk_load_is_not_bound_by_the_limit_that_protected_it() {
    let (mut scheduler, _) = limited();
    for _ in 0..200 {
        let entered = scheduler.enter("light", false, 1, 10_001);
        assert!(matches!(entered, Some((_, Entered::Started { .. }))));
    }
}

#[test]
fn new_bulk_load_undoes_its_own_reductions_of_the_limit_and_keeps_those_of_other_buckets() {
    let mut scheduler = Scheduler::<()>::default();
    scheduler.on_report(&peer_load(), 1000);
    read(&mut scheduler, "light", 6000, 1001);
    read(&mut scheduler, "second", 100_000, 1002);
    read(&mut scheduler, "second", 100_000, 1003);
    assert_eq!(scheduler.local_limit(1003), Some(LIMIT_MIN));
    for _ in 0..FLOOD_REQUESTS {
        scheduler.enter("second", true, 1, 1004);
    }
    assert_eq!(scheduler.local_limit(1004), Some(16.0));
}

#[test]
fn second_bulk_load_does_not_release_the_first() {
    let (mut scheduler, flow) = limited();
    for _ in 0..200 {
        scheduler.enter("second", true, 100, 10_001);
    }
    assert_eq!(send(&mut scheduler, flow, 10, 100, 10_001), 1);
}

#[test]
fn peer_load_is_not_bound_by_the_limit_that_protected_its_own_bucket() {
    let (mut scheduler, _) = limited();
    let loads = BulkLoads {
        buckets: vec!["light".to_owned()],
        running: 32,
    };
    assert_eq!(scheduler.on_report(&loads, 10_001), None);
}

#[test]
fn bulk_load_that_has_ended_is_not_a_light_workload() {
    let mut scheduler = Scheduler::<()>::default();
    for _ in 0..200 {
        scheduler.enter("earlier", true, 100, 1000);
    }
    let (flow, _) = scheduler.enter("bulk", true, 100, 3000).unwrap();
    assert_eq!(send(&mut scheduler, flow, 199, 100, 3000), 199);
}

#[test]
fn overdue_request_lengthens_the_next_pause() {
    let (mut scheduler, flow) = limited();
    assert_eq!(send(&mut scheduler, flow, 3, 100, 10_000), 1);
    let overdue = scheduler.start_overdue(flow, 1, 10_200);
    scheduler.on_success(flow, overdue, 2000, 10_202);
    scheduler.leave(flow, 100, Some(overdue), 10_202);
    assert_eq!(scheduler.start_next(flow, 10_202).unwrap().1.pause_us, 14_000);
}

#[test]
fn slowdown_is_bounded_by_the_number_of_callers() {
    let (mut scheduler, flow) = limited();
    assert_eq!(send(&mut scheduler, flow, 640, 1, 10_000), 10);
    send(&mut scheduler, flow, 10_000, 1, 10_000);
    assert!(scheduler.waiting <= WAITING_MAX);
}

#[test]
fn backlog_that_arrives_in_bursts_is_a_bulk_load_and_a_single_burst_is_not() {
    for (bursts, size, is_bulk) in [(40, 10, true), (1, 100, false), (40, 4, false)] {
        let mut scheduler = Scheduler::<()>::default();
        for now_ms in (1000..).step_by(5).take(bursts) {
            let flows: Vec<_> = (0..size)
                .filter_map(|_| scheduler.enter("bulk", true, 1, now_ms))
                .collect();
            for (flow, _) in flows {
                scheduler.leave(
                    flow,
                    1,
                    Some(Started {
                        at_ms: now_ms,
                        pause_us: 0,
                    }),
                    now_ms,
                );
            }
        }
        scheduler.enter("light", false, 1, 1200);
        assert_eq!(scheduler.is_limiting(1200), is_bulk, "{bursts} bursts of {size}");
    }
}

#[test]
fn number_of_buckets_is_bounded_and_idle_buckets_are_replaced() {
    let mut scheduler = Scheduler::<()>::default();
    let flows: Vec<_> = (0..2000)
        .filter_map(|index| scheduler.enter(&index.to_string(), false, 1, 1000))
        .collect();
    assert_eq!(flows.len(), BUCKETS_MAX);
    scheduler.leave(flows[7].0, 1, None, 1000);
    assert_eq!(
        scheduler.enter("new", false, 1, 6000).map(|(flow, _)| flow),
        Some(flows[7].0)
    );
    assert!(
        scheduler.enter("newer", false, 1, 6000).is_none(),
        "all are in flight"
    );
}

//! Tests of the background rate limiter and its latency histogram.

use super::{
    latency::{bucket, bucket_upper_bound_us},
    *,
};

const LIMITS: BackgroundLimits = BackgroundLimits {
    operations_per_s_max: 1000,
    operations_per_s_min: 10,
    p99_target_us: 50_000,
    limit_bulk_work: true,
    bytes_per_s_max: None,
};
const DEFAULTS: BackgroundLimits = BackgroundLimits {
    limit_bulk_work: false,
    ..LIMITS
};
/// The operations that the hardware in [`transfer`] completes per millisecond.
const CAPACITY: u64 = 90;

/// Returns the number of operations that an always-busy task completes in the second starting at `from_ms`.
fn operations_in_one_second(admission: &mut Admission, task: Task, from_ms: u64) -> u64 {
    let (mut now_ms, mut completed) = (from_ms, 0);
    while now_ms < from_ms + 1000 {
        match admission.try_acquire(task, 1, 0, now_ms) {
            Ok(()) => completed += 1,
            Err(wait_ms) => now_ms += wait_ms,
        }
    }
    completed
}

fn load(admission: &mut Admission, latency_us: u64, from_ms: u64) {
    for request in 0..1000 {
        admission.record_latency(latency_us, from_ms + request);
    }
}

#[test]
fn background_work_runs_at_full_rate_when_foreground_is_idle() {
    let mut admission = Admission::new(LIMITS);
    for second in 1..5 {
        let completed = operations_in_one_second(&mut admission, Task::Hints, second * 1000);
        assert!(
            (900..=1110).contains(&completed),
            "{completed} in second {second}"
        );
    }
}

#[test]
fn backup_is_throttled_under_client_load() {
    let mut admission = Admission::new(LIMITS);
    let idle = operations_in_one_second(&mut admission, Task::Backup, 1000);
    assert!((900..=1110).contains(&idle), "{idle}");
    load(&mut admission, 1_000, 2000);
    let under_load = operations_in_one_second(&mut admission, Task::Backup, 3000);
    assert!((200..=300).contains(&under_load), "{under_load}");
    // While client requests are slow, a backup gets the same minimum rate as other tasks, so that it still
    // finishes.
    let mut slow = 0;
    for second in 4..=12 {
        load(&mut admission, 80_000, second * 1000);
        slow = operations_in_one_second(&mut admission, Task::Backup, second * 1000);
    }
    assert!((8..=20).contains(&slow), "{slow}");
}

/// Background work backs off within seconds, ramps up slowly, and never stops entirely.
#[test]
fn background_work_backs_off_under_high_latency_and_recovers() {
    let mut admission = Admission::new(LIMITS);
    let mut rates = Vec::new();
    for second in 1..=8 {
        load(&mut admission, 80_000, second * 1000);
        rates.push(operations_in_one_second(
            &mut admission,
            Task::Exchange,
            second * 1000,
        ));
    }
    assert!(rates[7] <= 20, "{rates:?}");
    assert!(rates[7] >= 5, "it never stops: {rates:?}");
    // A minute later the slow samples have expired, and the rate grows step by step.
    let from_s = 8 + WINDOW_MS / 1000 + 6;
    let first = operations_in_one_second(&mut admission, Task::Exchange, from_s * 1000);
    assert!(first <= 200, "{first}");
    let rates: Vec<u64> = (1..=25)
        .map(|second| operations_in_one_second(&mut admission, Task::Exchange, (from_s + second) * 1000))
        .collect();
    assert!(rates.is_sorted_by(|a, b| *a <= *b + 20), "{rates:?}");
    assert!(rates[24] >= 900, "{rates:?}");
}

#[test]
fn one_slow_request_in_a_thousand_is_not_the_99th_percentile() {
    let mut admission = Admission::new(LIMITS);
    load(&mut admission, 1_000, 1000);
    for _ in 0..5 {
        admission.record_latency(900_000, 2000);
    }
    assert!(
        (1_000..=1_250).contains(&admission.p99_us()),
        "{}",
        admission.p99_us()
    );
    for _ in 0..20 {
        admission.record_latency(900_000, 2001);
    }
    assert!(admission.p99_us() >= 900_000, "{}", admission.p99_us());
}

#[test]
fn bytes_count_against_the_operation_budget() {
    let mut admission = Admission::new(LIMITS);
    assert_eq!(admission.try_acquire(Task::Hints, 0, 4 << 20, 1000), Ok(()));
    // 4 MiB cost 1024 operations. At 1000 per second, the next grant takes about a second.
    let mut now_ms = 1000;
    while let Err(wait_ms) = admission.try_acquire(Task::Hints, 1, 0, now_ms) {
        assert!((1..=WAIT_MS_MAX).contains(&wait_ms));
        now_ms += wait_ms;
    }
    assert!((1850..=2100).contains(&now_ms), "{now_ms}");
}

#[test]
fn pausing_a_task_does_not_block_other_tasks() {
    let mut admission = Admission::new(LIMITS);
    admission.set_paused(Task::Exchange, true);
    assert!(admission.is_paused(Task::Exchange));
    assert_eq!(
        admission.try_acquire(Task::Exchange, 1, 0, 1000),
        Err(WAIT_MS_MAX)
    );
    assert_eq!(
        admission.try_acquire(Task::Exchange, 0, 0, 1000),
        Err(WAIT_MS_MAX)
    );
    assert_eq!(admission.try_acquire(Task::Hints, 1, 0, 1000), Ok(()));
    admission.set_paused(Task::Exchange, false);
    assert_eq!(admission.try_acquire(Task::Exchange, 1, 0, 2000), Ok(()));
}

/// Two always-busy tasks get roughly equal shares of the budget.
#[test]
fn tasks_share_the_budget() {
    let mut admission = Admission::new(LIMITS);
    let mut completed = [0u64; 2];
    let tasks = [Task::Hints, Task::Exchange];
    let mut due_ms = [1000, 1000];
    let mut tie_breaker = 0;
    while due_ms.iter().any(|due_ms| *due_ms < 4000) {
        // Run the task that is due first, and alternate on ties.
        tie_breaker = 1 - tie_breaker;
        let next = match due_ms[0].cmp(&due_ms[1]) {
            std::cmp::Ordering::Less => 0,
            std::cmp::Ordering::Equal => tie_breaker,
            std::cmp::Ordering::Greater => 1,
        };
        match admission.try_acquire(tasks[next], 1, 0, due_ms[next]) {
            Ok(()) => {
                completed[next] += 1;
                due_ms[next] += 1;
            }
            Err(wait_ms) => due_ms[next] += wait_ms,
        }
    }
    let (smaller, larger) = (completed[0].min(completed[1]), completed[0].max(completed[1]));
    assert!(smaller * 2 >= larger, "{completed:?}");
}

#[test]
fn histogram_bucket_bounds_latency_within_25_percent() {
    for latency_us in [1, 2, 3, 4, 5, 7, 8, 9, 1000, 50_000, 1_000_000, 3_000_000_000] {
        let bucket = bucket(latency_us);
        assert!(bucket_upper_bound_us(bucket) >= latency_us, "{latency_us}");
        assert!(
            bucket_upper_bound_us(bucket) <= latency_us * 5 / 4 + 2,
            "{latency_us}: {}",
            bucket_upper_bound_us(bucket)
        );
    }
}

/// Runs clients for 10 s, and then a transfer beside them for 60 s. `latency_us` maps the transfer's recent share of
/// the capacity, in percent, to the clients' latency. Returns the share in the last 30 s.
fn transfer(mut admission: Admission, latency_us: impl Fn(u64) -> Option<u64>) -> u64 {
    let mut has_run: Vec<bool> = Vec::new();
    let share = |has_run: &[bool], ms: usize| {
        (has_run.iter().rev().take(ms).filter(|has_run| **has_run).count() * 100 / ms) as u64
    };
    for now_ms in 0..70_000 {
        if let Some(latency_us) = latency_us(share(&has_run, 100)) {
            admission.record_latency(latency_us, now_ms);
        }
        let bytes = CAPACITY * BYTES_PER_OPERATION;
        has_run.push(now_ms >= 10_000 && admission.try_acquire(Task::Transfer, 0, bytes, now_ms).is_ok());
    }
    share(&has_run, 30_000)
}

#[test]
fn bulk_work_is_unlimited_unless_it_delays_clients() {
    assert_eq!(transfer(Admission::new(DEFAULTS), |_| None), 100);
    assert_eq!(
        transfer(Admission::new(DEFAULTS), |share| Some(1000 + 3 * share)),
        100
    );
    assert_eq!(
        transfer(Admission::new(DEFAULTS), |_| Some(200_000)),
        100,
        "slow for another reason"
    );
}

#[test]
fn bulk_work_yields_to_clients_but_keeps_a_third() {
    let share = transfer(Admission::new(DEFAULTS), |share| {
        Some(if share > 70 { 9000 } else { 1000 })
    });
    assert!((40..=70).contains(&share), "{share}");
    let share = transfer(Admission::new(DEFAULTS), |share| {
        Some(if share > 0 { 9000 } else { 1000 })
    });
    assert!((32..=34).contains(&share), "{share}");
}

#[test]
fn configured_limits_apply_to_bulk_work() {
    assert_eq!(transfer(Admission::new(LIMITS), |_| None), 1);
    let bytes_per_s_max = Some(CAPACITY * BYTES_PER_OPERATION * 205);
    assert_eq!(
        transfer(
            Admission::new(BackgroundLimits {
                bytes_per_s_max,
                ..DEFAULTS
            }),
            |_| None
        ),
        20
    );
}

#[test]
fn puller_slows_down_for_the_clients_of_its_source() {
    let (mut source, mut puller) = (Admission::new(DEFAULTS), Admission::new(DEFAULTS));
    let mut pages = [0; 10];
    for now_ms in 0..10_000 {
        source.record_latency(if now_ms < 3000 { 1000 } else { 9000 }, now_ms);
        if now_ms >= 3000 && puller.try_acquire(Task::Transfer, 0, 1 << 20, now_ms).is_ok() {
            pages[now_ms as usize / 1000] += 1;
            puller.on_backpressure(Task::Transfer, source.on_bulk_served(1 << 20, now_ms), now_ms);
        }
    }
    assert_eq!(pages[3], 1000);
    assert!((330..=336).contains(&pages[9]), "{pages:?}");
}

fn capped(bytes_per_s: u64) -> Admission {
    Admission::new(BackgroundLimits {
        bytes_per_s_max: Some(bytes_per_s),
        ..DEFAULTS
    })
}

#[test]
fn pullers_share_the_cap_of_their_source_equally() {
    // Each puller requests pages of 1 MB for 600 seconds, in which the source may supply 300 of them.
    for (count, pages_each) in [(1, 300), (6, 50), (60, 5)] {
        let mut source = capped(500_000);
        let mut pullers: Vec<_> = (0..count).map(|_| (Admission::new(DEFAULTS), 0)).collect();
        for now_ms in (0..600_000).step_by(100) {
            for (puller, pages) in &mut pullers {
                if puller.try_acquire(Task::Transfer, 1, 0, now_ms).is_ok() {
                    *pages += 1;
                    puller.on_backpressure(Task::Transfer, source.on_bulk_served(1_000_000, now_ms), now_ms);
                }
            }
        }
        // The first page is sent at once.
        let pages: Vec<_> = pullers.iter().map(|(_, pages)| *pages).collect();
        let is_fair = |pages: &i32| (pages_each..=pages_each + 1).contains(pages);
        assert!(pages.iter().all(is_fair), "{pages:?}");
    }
}

#[test]
fn pause_of_a_source_delays_only_the_requests_of_its_copy() {
    let mut puller = Admission::new(DEFAULTS);
    puller.on_backpressure(Task::Exchange, capped(100_000).on_bulk_served(1_000_000, 0), 0);
    let mut acquire =
        |pace, task, operations, now_ms| puller.try_acquire_at(pace, task, operations, 1, now_ms);
    assert_eq!(acquire(Pace::Bulk, Task::Exchange, 0, 1000), Ok(()));
    assert_eq!(acquire(Pace::Routine, Task::Exchange, 1, 1000), Ok(()));
    assert_eq!(acquire(Pace::Bulk, Task::Hints, 1, 1000), Ok(()));
    assert_eq!(acquire(Pace::Bulk, Task::Exchange, 1, 9990), Err(10));
    assert_eq!(acquire(Pace::Bulk, Task::Exchange, 1, 10_000), Ok(()));
}

#[test]
fn peer_that_ignores_pauses_leaves_a_bounded_debt() {
    let mut source = capped(100_000);
    for now_ms in 0..1000 {
        source.on_bulk_served(1_000_000, now_ms);
    }
    assert_eq!(source.on_bulk_served(100_000, 601_000).pause_ms, 1000);
}

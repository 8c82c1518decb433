//! Tests of connections, deadlines and shutdown on the simulated host, where long timeouts take no real time.

mod harness;

mod ageing;

mod buckets;

mod bulk_sources;

mod cancellation;

mod clocks;

mod conditional_writes;

mod counters;

mod dead_members;

mod deadlines;

mod drain;

mod expiry;

mod gc_reads;

mod hedged_writes;

mod hedging;

mod late_attempts;

mod limits;

mod readmission;

mod reconnect;

mod legacy_restores;
mod restores;

mod retries;

mod sequential;

mod single_faults;

mod sloppy;

mod slow_requests;

mod tenants;

mod upgrades;

//! Integration tests that run real nodes in one process and call them over loopback gRPC, as a client would.
#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "tests")]

mod harness;

mod availability;

mod backups;

mod buckets;

mod caches;

mod change;

mod clients;

mod clocks;

mod conditional;

mod copies;

mod full_disks;

mod handoff;

mod http;

mod interface;

mod large_members;

mod limits;

mod linearizable;

mod listing;

mod logging;

mod membership;

mod memory;

mod placement;

mod quorums;

mod gc;

mod rebuilds;

mod recovery;

mod regions;

mod removed;
mod repair;

mod restart;

mod restores;

mod retries;

mod security;

mod single_requests;

mod successors;

mod ui;

mod slow_disks;

mod upgrade;

mod maintenance;

mod versions;

mod watches;

//! Tests of the client against scripted mock nodes on loopback.
#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "tests")]

mod support;

mod clock;

mod addresses;

mod batch;

mod clusters;

mod combined;

mod conditional;

mod coordination;

mod hedged_writes;

mod hedging;

mod misuse;

mod retry;

mod routing;

mod streams;

mod updates;

mod watches;

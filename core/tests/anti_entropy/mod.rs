//! Black-box tests of anti-entropy: Merkle trees, exchanges, scheduling and the recovery of suspect stores.

mod exchange;
mod faults;
mod last_copies;
mod recovery;
mod schedule;
mod support;
mod tree;

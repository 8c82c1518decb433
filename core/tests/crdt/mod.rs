//! Tests of the CRDT data types: their guarantees and the underlying merge laws.

mod compaction;
mod deletes;
mod expiry;
mod guarantees;
mod histories;
mod kinds;
mod laws;
mod proposals;
mod replicas;

//! Anti-entropy: finds the differences between two replicas of a partition with little traffic, and makes the
//! replicas equal. Paper: §4.7.
//!
//! ```text
//!   writer ── every changed record ──▶ Trees: one Tree per partition, sums of record hashes
//!   Schedule ── (partition, peer) ──▶ Exchange: root ▶ branches ▶ leaves ▶ keys ▶ pull, merge, push
//! ```
//!
//! [`tree`] says what is hashed. [`trees`] keeps a node's trees up to date while records change. [`exchange`]
//! compares two trees and repairs both sides. [`schedule`] chooses the replicas that are compared next.
//!
//! Differs from the paper: an inner node is the sum of its leaves, so a write updates its tree in place.

pub mod exchange;
mod lists;
pub mod schedule;
pub mod tree;
pub mod trees;

pub use exchange::{
    Exchange, ExchangeEffect, ExchangeEvent, ExchangeReport, KeyPage, KeySummary, Mode, PullResult,
    PushResult, has_news_for,
};
pub use schedule::{DueExchange, Schedule};
pub use tree::{Tree, TreeShape, record_hash};
pub use trees::{TreeState, Trees};

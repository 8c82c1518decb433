//! Black-box tests of two-phase tombstone garbage collection: an exhaustive model check and step-by-step
//! tests of rounds.

mod histories;
mod model;
mod pacing;
mod rounds;

//! Process-wide facilities that the node and the operator share.
//!
//! Only a binary's `main` may start logging or install signal handlers, because tests and the simulator run
//! many nodes in one process.
#![warn(missing_docs)]

mod arguments;
pub mod log;
mod signals;

pub use arguments::parse_arguments;
pub use signals::termination_signal;

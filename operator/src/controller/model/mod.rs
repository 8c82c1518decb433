//! The data that the stages share. No I/O.
//!
//! [`observed`] is the output of the observe stage, and consists of [`objects`], [`tls`] and [`regions`]
//! state. [`cluster`] is the output of the validate stage. [`rings`], [`members`] and [`endpoints`] are derived
//! from the nodes' reports.

pub mod cluster;
pub mod endpoints;
pub mod members;
pub mod objects;
pub mod observed;
pub mod regions;
pub mod resize;
pub mod restarts;
pub mod rings;
pub mod template_edits;
pub mod tls;
pub mod volumes;

//! Black-box tests of the ring: placement, membership changes (also against a slow oracle) and encoding.

mod changes;
mod encoding;
mod least_moves;
mod placement;
mod support;
mod sweep;

//! Black-box tests of membership: view exchange, gossip simulations, the ring log, bucket policies, synced
//! storage positions, the failure detector and the on-disk encoding.

mod buckets;
mod cluster;
mod copy_check;
mod detector;
mod encoding;
mod history;
mod limits;
mod regions;
mod removed;
mod support;
mod view;

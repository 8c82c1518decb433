//! Failure scenarios with real node processes in network namespaces. Nodes are killed, paused and
//! partitioned, and lose their disks. Fault injection hooks cover faults that the operating system cannot
//! produce.
//!
//! `testing/sim/tests/cluster/scenarios.rs` runs many of the same scenarios in the simulator. These tests
//! require root and the `ip`, `iptables`, `nsenter` and `unshare` binaries.

mod network;

mod world;

mod netsplits;

mod crashes;

mod disks;

mod hints;

mod identity;

mod load;

mod single_faults;

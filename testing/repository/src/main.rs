//! Marks Cargo's output directory. Cargo passes a test only the paths of its own package's binaries, and
//! `dynamo_test_cluster::binary` finds the workspace's other binaries next to this one.

fn main() {}

//! Clients of the systems under test.

pub(crate) mod cassandra;

pub(crate) mod etcd;

pub(crate) mod garage;

pub(crate) mod dynamo;

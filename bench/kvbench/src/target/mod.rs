//! Clients of the systems under test.

pub(crate) mod cassandra;

pub(crate) mod dynamo;

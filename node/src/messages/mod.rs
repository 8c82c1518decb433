//! Conversions between the core's types and protobuf messages.

pub(crate) mod buckets;
pub(crate) mod conditional;
pub(crate) mod convert;

pub(crate) mod data_types;

pub(crate) mod old_import;

pub(crate) mod replica;
pub(crate) mod reply_size;

pub(crate) mod gossip;

pub(crate) mod regions;

pub(crate) mod write;

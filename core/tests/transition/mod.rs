//! Tests of ring transitions (`dynamo_core::transition`): each rule on its own, and randomized histories of
//! one partition on six nodes with delayed and lost messages, superseded proposals, crashes and lost disks.

mod histories;
mod layouts;
mod model;
mod rules;

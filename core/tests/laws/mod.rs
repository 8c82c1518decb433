//! Property tests of the algebraic laws that replication relies on. A full run (`DYNAMO_TEST_FULL`)
//! has more than 100,000 cases, and a regular run a quarter as many.
//!
//! Case counts and seeds are fixed, so failures are reproducible. Set `DYNAMO_TEST_SEED=<number>` to try
//! other cases.

mod contexts;
mod decoders;
mod histories;
mod seen;
mod states;
mod strategies;

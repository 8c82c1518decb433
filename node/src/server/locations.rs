//! Carries the peers' [locations](dynamo_core::membership::locations) over a restart, after which DNS may be
//! stale for all of them.
//!
//! The file exists only between a clean stop and the next start, and expires. A copy of the volume in another
//! network with the same names therefore does not lead its node to the original cluster.

use std::{fs, io, path::Path};

use dynamo_clock as clock;
use dynamo_proto::peer::{HandshakeResponse, Location};
use prost::Message as _;

const FILE: &str = "peer-locations";
const LIFETIME_MS: u64 = 5 * 60_000;

/// Writes the file. A failure only makes the next start depend on DNS.
pub(super) fn save(data_dir: &Path, locations: Vec<Location>) {
    let contents = HandshakeResponse {
        time_ms: clock::wall_ms(),
        locations,
        ..HandshakeResponse::default()
    };
    if !contents.locations.is_empty()
        && let Err(error) = fs::write(data_dir.join(FILE), contents.encode_to_vec())
    {
        tracing::warn!(%error, "failed to save the peers' IP addresses");
    }
}

/// Reads and deletes the file. Returns no locations if it is absent, damaged or expired.
pub(super) fn take(data_dir: &Path) -> Vec<Location> {
    let path = data_dir.join(FILE);
    let read = || -> io::Result<HandshakeResponse> {
        let bytes = fs::read(&path)?;
        fs::remove_file(&path)?;
        Ok(HandshakeResponse::decode(bytes.as_slice())?)
    };
    let contents = read().ok();
    let current = contents.filter(|contents| clock::wall_ms().abs_diff(contents.time_ms) < LIFETIME_MS);
    current.map_or_default(|contents| contents.locations)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_read_once_and_only_soon_after_the_stop() {
        let dir = tempfile::tempdir().unwrap();
        let locations = vec![Location {
            ip_address: "192.0.2.1".into(),
            ..Location::default()
        }];
        save(dir.path(), locations.clone());
        assert_eq!(take(dir.path()), locations);
        assert_eq!(take(dir.path()), []);
        let expired = HandshakeResponse {
            time_ms: clock::wall_ms() - LIFETIME_MS,
            locations,
            ..HandshakeResponse::default()
        };
        for contents in [expired.encode_to_vec(), b"\xff".to_vec()] {
            fs::write(dir.path().join(FILE), contents).unwrap();
            assert_eq!(take(dir.path()), []);
        }
    }
}

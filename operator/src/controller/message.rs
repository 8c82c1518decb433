//! Formatting of lists and sizes in conditions and events, and the texts that several conditions share.

/// Condition reason: members run a release or a format generation that the operator does not support.
pub const NODES_TOO_OLD: &str = "NodesTooOld";
/// The remedy for [`NODES_TOO_OLD`].
pub const UPGRADE_WITH_STOP: &str = "Upgrade the DynamoCluster with a full stop: set spec.stopped to true, wait \
    until no pod runs, then set spec.image to the new image and spec.stopped to false";

/// Maximum number of entries listed in a message.
pub const LISTED_MAX: usize = 5;

/// Joins the first `LISTED_MAX` texts with semicolons, and appends the number of omitted texts.
pub fn format_list<'a>(texts: impl Iterator<Item = &'a str>) -> String {
    let all: Vec<&str> = texts.collect();
    let first = all
        .iter()
        .take(LISTED_MAX)
        .copied()
        .collect::<Vec<_>>()
        .join("; ");
    match all.len().saturating_sub(LISTED_MAX) {
        0 => first,
        more => format!("{first}; and {more} more"),
    }
}

/// Formats a byte count with a binary unit, as in `1.5 GiB`.
pub fn format_bytes(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut unit = 0;
    let mut scaled = bytes;
    while scaled >= 1024 && unit + 1 < UNITS.len() {
        scaled /= 1024;
        unit += 1;
    }
    let tenths = u128::from(bytes) * 10 / (1_u128 << (10 * unit));
    if unit == 0 {
        format!("{bytes} B")
    } else {
        format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit])
    }
}

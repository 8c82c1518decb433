//! Parses and formats keys, values, contexts, durations and other command-line arguments.

use std::{fmt, fs::File, io::Read, path::Path, time::Duration};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use bytes::Bytes;
use dynamo_client::{Context, OpId};
use dynamo_core::types::ClusterId;

use crate::{cli::Key, failure::Failure};

/// Size limit for a value from a file or standard input: the largest value that a cluster can be configured
/// to accept.
pub(crate) const VALUE_BYTES_MAX: u64 = 16 << 20;
const DAY_MS: u64 = 86_400_000;
/// Duration suffixes and their lengths in milliseconds.
const UNITS: [(&str, u64); 5] = [
    ("ms", 1),
    ("s", 1000),
    ("m", 60_000),
    ("h", 3_600_000),
    ("d", DAY_MS),
];

/// A member of the initial ring, parsed from `bootstrap --member`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) id: String,
    pub(crate) zone: String,
    pub(crate) weight: u32,
    pub(crate) peer: String,
}

/// A time to live. `None` means that values never expire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ttl(pub(crate) Option<Duration>);

/// A cluster id, written as a UUID or as 32 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClusterIdArg(pub(crate) [u8; 16]);

impl Key {
    /// Returns the key's bytes, decoded from hexadecimal if `--hex` is set.
    pub(crate) fn bytes(&self) -> Result<Bytes, Failure> {
        if !self.hex {
            return Ok(Bytes::copy_from_slice(self.key.as_bytes()));
        }
        let bytes = from_hex(&self.key).ok_or_else(|| {
            Failure::new(
                format!("cannot use the key {:?}", self.key),
                "with --hex it must be an even number of hexadecimal digits".to_owned(),
            )
        })?;
        Ok(bytes.into())
    }
}

/// Formats a key or value for display: UTF-8 unchanged, anything else as `base64:...`.
pub(crate) fn show(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => format!("base64:{}", STANDARD.encode(bytes)),
    }
}

/// Encodes a context as a URL-safe base64 token that users can copy and paste.
pub(crate) fn token(context: &Context) -> String {
    URL_SAFE_NO_PAD.encode(context.as_bytes())
}

/// Decodes a context that [`token`] encoded.
pub(crate) fn context(token: &str) -> Result<Context, Failure> {
    let bytes = URL_SAFE_NO_PAD.decode(token.trim()).map_err(|error| {
        Failure::new("cannot read the context", format!("{error} in {token:?}"))
            .hint("copy the whole token that `dynamoctl get` printed for this key")
    })?;
    Ok(Context::from_bytes(bytes))
}

/// Reads a value from a file, or from standard input for `-`.
pub(crate) fn read_value(path: &Path) -> Result<Bytes, Failure> {
    let failed = |error: &dyn fmt::Display| {
        Failure::new(
            format!("cannot read the value from {}", path.display()),
            error.to_string(),
        )
    };
    let reader: Box<dyn Read> = if path == Path::new("-") {
        Box::new(std::io::stdin())
    } else {
        Box::new(File::open(path).map_err(|error| failed(&error))?)
    };
    let mut value = Vec::new();
    reader
        .take(VALUE_BYTES_MAX + 1)
        .read_to_end(&mut value)
        .map_err(|error| failed(&error))?;
    if value.len() as u64 > VALUE_BYTES_MAX {
        return Err(failed(&format!("it has more than {VALUE_BYTES_MAX} bytes")));
    }
    Ok(value.into())
}

/// Parses a duration: a number with the unit ms, s or m.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    // Capped at one day, which exceeds any sensible timeout and cannot overflow.
    milliseconds(text, &UNITS[..3], DAY_MS)
        .map(Duration::from_millis)
        .ok_or_else(|| format!("{text:?} is not a duration such as 500ms, 5s or 1m"))
}

/// Parses a TTL: a number with the unit ms, s, m, h or d, up to 100 years.
pub(crate) fn ttl(text: &str) -> Result<Duration, String> {
    milliseconds(text, &UNITS, 36_525 * DAY_MS)
        .map(Duration::from_millis)
        .ok_or_else(|| format!("{text:?} is not a time to live such as 30s, 1h or 7d"))
}

/// Like [`ttl`], but also accepts `never`.
pub(crate) fn ttl_or_never(text: &str) -> Result<Ttl, String> {
    if text == "never" {
        return Ok(Ttl(None));
    }
    ttl(text).map(|ttl| Ttl(Some(ttl)))
}

/// Formats a TTL in milliseconds so that it parses back to the same value. Returns an empty string for 0 (no
/// TTL).
pub(crate) fn show_ttl(ms: u64) -> String {
    let unit = UNITS.iter().rev().find(|(_, unit)| ms.is_multiple_of(*unit));
    match unit {
        Some((name, unit)) if ms > 0 => format!("{}{name}", ms / unit),
        _ => String::new(),
    }
}

fn milliseconds(text: &str, units: &[(&str, u64)], max: u64) -> Option<u64> {
    let split = text.find(|c: char| !c.is_ascii_digit())?;
    let (number, unit) = text.split_at(split);
    let (_, unit) = units.iter().find(|(name, _)| *name == unit)?;
    let ms = number.parse::<u64>().ok()?.checked_mul(*unit)?;
    (1..=max).contains(&ms).then_some(ms)
}

/// Returns the current time in Unix milliseconds.
pub(crate) fn now_ms() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or(0)
}

/// Formats Unix milliseconds as an RFC 3339 timestamp. Returns an empty string for 0 or an out-of-range time.
pub(crate) fn show_time(ms: u64) -> String {
    let time = i64::try_from(ms)
        .ok()
        .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    time.filter(|_| ms > 0).map_or_default(|time| time.to_string())
}

/// Parses an operation id of 32 hexadecimal digits.
pub(crate) fn op_id(text: &str) -> Result<OpId, String> {
    from_hex(text)
        .and_then(|bytes| OpId::try_from(bytes).ok())
        .ok_or_else(|| format!("{text:?} is not 32 hexadecimal digits"))
}

/// Parses a positive number of requests per second, or `unlimited` as 0.
pub(crate) fn rate_or_unlimited(text: &str) -> Result<u64, String> {
    if text == "unlimited" {
        return Ok(0);
    }
    let rate = text.parse().ok().filter(|rate| *rate > 0);
    rate.ok_or_else(|| "expected a positive whole number of requests per second, or unlimited".to_owned())
}

/// Parses a positive size with a binary or decimal unit, such as `1.5GiB` or `2TB`, or `unlimited` as 0. Also
/// accepts the spellings of Kubernetes (`10Gi`, `10G`, `10k`) and of the web UI (`10 GiB`).
pub(crate) fn size_or_unlimited(text: &str) -> Result<u64, String> {
    if text == "unlimited" {
        return Ok(0);
    }
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let scale: Option<u64> = match unit.strip_suffix('B').unwrap_or(unit) {
        "" if unit == "B" => Some(1),
        "k" | "K" => Some(1000),
        "M" => Some(1_000_000),
        "G" => Some(1_000_000_000),
        "T" => Some(1_000_000_000_000),
        "Ki" => Some(1 << 10),
        "Mi" => Some(1 << 20),
        "Gi" => Some(1 << 30),
        "Ti" => Some(1 << 40),
        _ => None,
    };
    let bytes = number.trim_end().parse::<f64>().ok().zip(scale);
    let bytes = bytes.map(|(number, scale)| (number * scale as f64).round());
    bytes
        .filter(|bytes| (1.0..u64::MAX as f64).contains(bytes))
        .map(|bytes| bytes as u64)
        .ok_or_else(|| "expected a positive size with a unit, such as 500MiB or 2TB, or unlimited".to_owned())
}

/// Formats a byte count with a binary unit, such as `1.5MiB`.
pub(crate) fn size(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let unit = (bytes.max(1).ilog2() / 10).min(4);
    if unit == 0 {
        format!("{bytes}B")
    } else {
        format!(
            "{:.1}{}",
            bytes as f64 / 1024f64.powf(f64::from(unit)),
            units[unit as usize]
        )
    }
}

/// Parses `ID[,zone=ZONE][,weight=W][,peer=HOST:PORT]`.
pub(crate) fn member(text: &str) -> Result<Member, String> {
    let mut parts = text.split(',');
    let id = parts.next().unwrap_or_default().to_owned();
    if id.is_empty() || id.contains('=') {
        return Err("a member begins with its id, as in n1,zone=a".to_owned());
    }
    let mut member = Member {
        id,
        zone: String::new(),
        weight: 1,
        peer: String::new(),
    };
    for part in parts {
        match part.split_once('=') {
            Some(("zone", zone)) => zone.clone_into(&mut member.zone),
            Some(("peer", peer)) => peer.clone_into(&mut member.peer),
            Some(("weight", weight)) => {
                let parsed = weight.parse().ok().filter(|weight| (1..=100).contains(weight));
                member.weight = parsed.ok_or_else(|| format!("weight {weight:?} is not in 1..=100"))?;
            }
            _ => return Err(format!("{part:?} is not zone=.., weight=.. or peer=..")),
        }
    }
    Ok(member)
}

/// Parses the name of a command's target. Rejects an empty name, which usually comes from an unset shell
/// variable, and which nodes would interpret as the default bucket or as all objects.
pub(crate) fn target_name(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err("the name is empty; is a shell variable unset?".to_owned());
    }
    Ok(text.to_owned())
}

/// Parses a cluster id: a UUID or 32 hexadecimal digits.
pub(crate) fn cluster_id(text: &str) -> Result<ClusterIdArg, String> {
    let bytes = from_hex(&text.replace('-', ""));
    let id = bytes.and_then(|bytes| <[u8; 16]>::try_from(bytes).ok());
    id.map(ClusterIdArg)
        .ok_or_else(|| format!("{text:?} is not a UUID"))
}

/// Formats a wire-format cluster id as a UUID. Returns an empty string if the id is absent.
pub(crate) fn show_cluster_id(bytes: &[u8]) -> String {
    <[u8; 16]>::try_from(bytes).map_or_default(|id| ClusterId(id).to_string())
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    if !text.len().is_multiple_of(2) || !text.is_ascii() {
        return None;
    }
    let digit = |byte: u8| char::from(byte).to_digit(16);
    text.as_bytes()
        .chunks(2)
        .map(|pair| Some((digit(pair[0])? << 4 | digit(pair[1])?) as u8))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_and_validated() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("5s"), Ok(Duration::from_secs(5)));
        assert_eq!(duration("2m"), Ok(Duration::from_mins(2)));
        for bad in [
            "",
            "5",
            "s",
            "5h",
            "-1s",
            "1.5s",
            "0s",
            "99999999999999999999s",
            "18446744073709551615m",
        ] {
            assert!(duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn ttls_are_parsed_and_formatted() {
        for (text, ms) in [
            ("30s", 30_000),
            ("1h", 3_600_000),
            ("7d", 604_800_000),
            ("1500ms", 1500),
        ] {
            assert_eq!(ttl(text), Ok(Duration::from_millis(ms)));
            assert_eq!(show_ttl(ms), text);
        }
        assert_eq!(ttl_or_never("never"), Ok(Ttl(None)));
        assert_eq!((show_ttl(0), show_ttl(60_000)), (String::new(), "1m".to_owned()));
        for bad in ["", "0s", "1w", "never", "99999999d", "-1s"] {
            assert!(ttl(bad).is_err(), "{bad}");
        }
        assert_eq!(op_id("00112233445566778899aabbccddeeff").unwrap()[15], 0xff);
        assert!(op_id("00").is_err());
    }

    #[test]
    fn timestamps_are_formatted_as_rfc3339_or_empty_if_unknown() {
        assert_eq!(show_time(1_700_000_000_123), "2023-11-14T22:13:20.123Z");
        assert_eq!(
            (show_time(0), show_time(u64::MAX)),
            (String::new(), String::new())
        );
    }

    #[test]
    fn sizes_are_formatted_in_binary_units() {
        let sizes = [
            (0, "0B"),
            (1023, "1023B"),
            (1024, "1.0KiB"),
            (3 << 19, "1.5MiB"),
            (u64::MAX, "16777216.0TiB"),
        ];
        for (bytes, text) in sizes {
            assert_eq!(size(bytes), text);
        }
    }

    #[test]
    fn limits_are_positive_or_unlimited() {
        for (text, bytes) in [
            ("1B", 1),
            ("1.5KiB", 1536),
            ("2TB", 2_000_000_000_000),
            ("10Gi", 10 << 30),
            ("10G", 10_000_000_000),
            ("10 GiB", 10 << 30),
            ("10k", 10_000),
            ("unlimited", 0),
        ] {
            assert_eq!(size_or_unlimited(text), Ok(bytes));
        }
        for text in ["", "10", "0B", "0.1B", "-1GiB", "1m", "1Gb", "GiB", "99999999TiB"] {
            assert!(size_or_unlimited(text).is_err(), "{text}");
        }
        assert_eq!(
            (rate_or_unlimited("7"), rate_or_unlimited("unlimited")),
            (Ok(7), Ok(0))
        );
        assert!(rate_or_unlimited("0").is_err() && rate_or_unlimited("0.5").is_err());
    }

    #[test]
    fn member_specs_are_parsed_and_validated() {
        let full = member("n1,zone=eu-1a,weight=2,peer=n1.example:7701").unwrap();
        let expected = Member {
            id: "n1".to_owned(),
            zone: "eu-1a".to_owned(),
            weight: 2,
            peer: "n1.example:7701".to_owned(),
        };
        assert_eq!(full, expected);
        assert_eq!(member("n1").unwrap().weight, 1);
        for bad in [
            "",
            "zone=a",
            "n1,zone",
            "n1,weight=0",
            "n1,weight=101",
            "n1,color=red",
        ] {
            assert!(member(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn keys_contexts_and_cluster_ids_are_parsed_and_validated() {
        let key = |key: &str, hex| Key {
            key: key.to_owned(),
            hex,
        };
        assert_eq!(key("00fF", true).bytes().unwrap().as_ref(), [0, 0xff]);
        assert_eq!(key("00ff", false).bytes().unwrap().as_ref(), b"00ff");
        for bad in ["0", "0g", "ää"] {
            assert!(key(bad, true).bytes().is_err());
        }
        let original = Context::from_bytes(vec![0, 0xff, 0xfe, b'-']);
        assert_eq!(context(&token(&original)).unwrap(), original);
        assert!(context("not a token!").is_err());
        let id = cluster_id("00112233-4455-6677-8899-aabbccddeeff").unwrap();
        assert_eq!(id.0[..2], [0x00, 0x11]);
        assert_eq!(show_cluster_id(&id.0), "00112233-4455-6677-8899-aabbccddeeff");
        assert_eq!(cluster_id("00112233445566778899aabbccddeeff"), Ok(id));
        assert!(cluster_id("0011").is_err());
    }

    #[test]
    fn binary_is_shown_as_base64() {
        assert_eq!(show("grün".as_bytes()), "grün");
        assert_eq!(show(&[0xff, 0x00]), "base64:/wA=");
    }
}

//! Parses expiry times in import files: Unix seconds, Unix milliseconds or a date.

use dynamo_core::bucket::NO_EXPIRY_MS;
use jiff::{Timestamp, civil::DateTime, tz::TimeZone};

/// The years 1980 and 10000 in Unix seconds. Within this range, seconds and milliseconds do not overlap, so
/// the unit can be inferred. A smaller number is probably a TTL, because no record expired before 1980.
const FIRST_S: u64 = 315_532_800;
const END_S: u64 = 253_402_300_800;

/// Parses an expiry time into Unix milliseconds. Returns [`NO_EXPIRY_MS`] for "never", and `None` if no time
/// is given, so that the bucket's TTL applies.
pub(super) fn parse_expiry(text: &str) -> Result<Option<u64>, String> {
    let text = text.trim();
    match text {
        "" | "null" | "NULL" => return Ok(None),
        "-1" | "-1.0" | "infinity" => return Ok(Some(NO_EXPIRY_MS)),
        _ => {}
    }
    if let Ok(number) = text.parse::<u64>() {
        return match number {
            0 => Ok(Some(NO_EXPIRY_MS)),
            // 1 is long past in any unit, and is not plausible as a TTL.
            1 => Ok(Some(number)),
            // Applications use the largest integers to mean "never". If given as a TTL, the write time has
            // been added to them.
            _ if number >= i64::MAX.unsigned_abs() => Ok(Some(number)),
            FIRST_S..END_S => Ok(Some(number * 1000)),
            END_S.. if number < END_S * 1000 => Ok(Some(number)),
            _ => Err(ambiguous_unit_message(text)),
        };
    }
    if let Ok(number) = text.parse::<f64>() {
        let seconds = if number < END_S as f64 {
            number
        } else {
            number / 1000.0
        };
        return match seconds {
            0.0 => Ok(Some(NO_EXPIRY_MS)),
            _ if (FIRST_S as f64..END_S as f64).contains(&seconds) => Ok(Some((seconds * 1000.0) as u64)),
            _ => Err(ambiguous_unit_message(text)),
        };
    }
    // Databases write a space before the time zone.
    let compact = text
        .trim_end_matches(" UTC")
        .replace(" +", "+")
        .replace(" -", "-");
    let at = compact.parse::<Timestamp>().or_else(|_| {
        let date = compact.parse::<DateTime>()?;
        date.to_zoned_datetime(TimeZone::UTC).map(|date| date.timestamp())
    });
    match at {
        Ok(at) => match u64::try_from(at.as_millisecond()) {
            Ok(at_ms) if at_ms >= FIRST_S * 1000 => Ok(Some(at_ms)),
            // Applications write 0001-01-01 or 1970-01-01 for an unset time.
            _ => Err(format!(
                "the time {text} is before 1980; write 0 for no expiry, or remove an expired record"
            )),
        },
        // Databases use the last date for "never". It is beyond the range of `Timestamp`.
        Err(_) if text.starts_with("9999-12-31") => Ok(Some(NO_EXPIRY_MS)),
        Err(_) => Err(format!(
            "{text:?} is not a time; use 1800000000 (seconds since 1970), 1800000000000 (milliseconds) or \
             2027-01-15T08:00:00Z"
        )),
    }
}

fn ambiguous_unit_message(text: &str) -> String {
    format!(
        "the unit of the time {text} is not clear: in seconds or milliseconds since 1970 it is before 1980 or after 9999; \
         is it a time to live, or in microseconds?"
    )
}

/// Parses a Redis expiry: either the seconds remaining at `now_ms`, as returned by `TTL`, or an absolute
/// time. A negative number means no expiry, and zero that less than a second remained:
/// <https://redis.io/docs/latest/commands/ttl/>
pub(super) fn parse_redis_expiry(
    text: &str,
    now_ms: u64,
    is_redis_dump: bool,
) -> Result<Option<u64>, String> {
    // redis-dump never writes Unix seconds, so a large number is a TTL of many years.
    let ttl_end_s = if is_redis_dump { END_S } else { FIRST_S };
    match text.trim().parse::<i64>() {
        Ok(..0) => Ok(None),
        Ok(remaining) if remaining.unsigned_abs() < ttl_end_s => {
            Ok(Some(now_ms + remaining.unsigned_abs() * 1000))
        }
        _ => parse_expiry(text),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn timestamp_unit_is_inferred_and_ambiguous_values_are_rejected() {
        let at = Ok(Some(1_800_000_000_000));
        for text in [
            "1800000000",
            " 1800000000000 ",
            "1800000000.0",
            "1.8e9",
            "2027-01-15T08:00:00Z",
            "2027-01-15T09:00:00+01:00",
            "2027-01-15 08:00:00",
            "2027-01-15 08:00:00 UTC",
            "2027-01-15 09:00:00 +0100",
            "2027-01-15 03:00:00 -05:00",
        ] {
            assert_eq!(parse_expiry(text), at, "{text}");
        }
        assert_eq!(parse_expiry("2027-01-15"), Ok(Some(1_799_971_200_000)));
        assert_eq!(parse_expiry("4000000000"), Ok(Some(4_000_000_000_000)));
        let never = i64::MAX.unsigned_abs() + 1_800_000_000_000;
        assert_eq!(parse_expiry(&never.to_string()), Ok(Some(never)));
        for never in [
            "0",
            "0.0",
            "-1",
            "-1.0",
            "infinity",
            "9999-12-31",
            "9999-12-31T23:59:59Z",
        ] {
            assert_eq!(parse_expiry(never), Ok(Some(NO_EXPIRY_MS)), "{never:?}");
        }
        for absent in ["", "null", "NULL", " "] {
            assert_eq!(parse_expiry(absent), Ok(None), "{absent:?}");
        }
        for text in [
            "3600",
            "86400000",
            "1800000000000000",
            "1800000000000000000",
            "-5",
        ] {
            assert!(parse_expiry(text).unwrap_err().contains("unit"), "{text}");
        }
        for unset in ["0001-01-01T00:00:00Z", "1970-01-01 00:00:00"] {
            assert!(parse_expiry(unset).unwrap_err().contains("1980"), "{unset}");
        }
        assert!(parse_expiry("soon").unwrap_err().contains("2027-01-15T08:00:00Z"));
    }

    #[test]
    fn redis_ttl_is_relative_seconds_or_an_absolute_timestamp() {
        for (text, expected) in [
            ("-1", None),
            ("0", Some(1000)),
            ("630720000", Some(630_720_001_000)),
            ("3600", Some(3_601_000)),
            ("1800000000000", Some(1_800_000_000_000)),
        ] {
            assert_eq!(parse_redis_expiry(text, 1000, true), Ok(expected), "{text}");
        }
    }

    proptest! {
        /// Times written by `export` parse back unchanged.
        #[test]
        fn millisecond_timestamps_are_unchanged_and_seconds_are_converted(ms in END_S..END_S * 1000) {
            prop_assert_eq!(parse_expiry(&ms.to_string()), Ok(Some(ms)));
            prop_assert_eq!(parse_expiry(&(ms / 1000).max(FIRST_S).to_string()), Ok(Some((ms / 1000).max(FIRST_S) * 1000)));
        }
    }
}

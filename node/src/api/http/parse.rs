//! Parses the path, query parameters and headers of a request.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use dynamo_proto::v1::{
    Replicas,
    replicas::{Amount, Level},
};
use jiff::{Span, SpanRelativeTo};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_encode};
use ring::digest::{SHA256, digest};
use tonic::codegen::http::{HeaderMap, StatusCode, request::Parts};

use super::response::HttpError;
use crate::{failure::Failure, messages::convert};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b':');
const ESCAPED_BUT_SLASH: &AsciiSet = &ESCAPED.remove(b'/');

pub(super) struct ParsedRequest {
    pub(super) bucket: String,
    /// The percent-decoded key from the URL path. `None` if the request addresses the bucket itself.
    pub(super) key: Option<Bytes>,
    /// The query parameters that have not been consumed yet.
    parameters: Vec<(Bytes, Bytes)>,
}

impl ParsedRequest {
    pub(super) fn parse(head: &Parts) -> Result<Self, HttpError> {
        let path = head.uri.path().strip_prefix("/v1/").unwrap_or_default();
        let (bucket, key) = path
            .split_once('/')
            .map_or((path, None), |(bucket, key)| (bucket, Some(key)));
        if bucket.is_empty() {
            let message = "this is the client port of a Dynamo node; keys are at /v1/BUCKET/KEY";
            return Err(HttpError::new(StatusCode::NOT_FOUND, "UNKNOWN_PATH", message));
        }
        let decode = |text: &str| percent_decode(text.as_bytes()).collect::<Bytes>();
        let key = key.map(decode);
        if let Some(key) = &key {
            convert::record_key(bucket, key)?;
        }
        // HTML forms and most URL libraries encode a space as `+`.
        let query = head.uri.query().unwrap_or_default().replace('+', " ");
        let parameters = query.split('&').filter(|part| !part.is_empty()).map(|part| {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            (decode(name), decode(value))
        });
        Ok(Self {
            bucket: convert::bucket_name(bucket)?.to_owned(),
            key,
            parameters: parameters.collect(),
        })
    }

    /// Removes the query parameter `name` from the unconsumed parameters, and returns all its values.
    pub(super) fn take_all(&mut self, name: &str) -> Vec<Bytes> {
        let matching = self.parameters.extract_if(.., |(parameter, _)| parameter == name);
        matching.map(|(_, value)| value).collect()
    }

    pub(super) fn take_one(&mut self, name: &str) -> Result<Option<Bytes>, Failure> {
        let mut values = self.take_all(name);
        if values.len() > 1 {
            return Err(Failure::invalid(format!(
                "the parameter {name} may be given only once"
            )));
        }
        Ok(values.pop())
    }

    /// Consumes and parses the query parameter `name`. Returns `None` if it is absent. `expected` describes
    /// the valid values for the error message.
    pub(super) fn take_parsed<T>(
        &mut self,
        name: &str,
        expected: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, Failure> {
        let Some(value) = self.take_one(name)? else {
            return Ok(None);
        };
        let result = str::from_utf8(&value).ok().and_then(parse);
        result
            .map(Some)
            .ok_or_else(|| Failure::invalid(format!("the parameter {name} must be {expected}")))
    }

    pub(super) fn flag(&mut self, name: &str) -> Result<bool, Failure> {
        let value = self.take_parsed(name, "true, false, or without a value", |text| match text {
            "" | "1" | "true" => Some(true),
            "0" | "false" => Some(false),
            _ => None,
        });
        Ok(value?.unwrap_or(false))
    }

    /// Consumes the query parameter `name`, a positive duration such as `30s`, and returns it in
    /// milliseconds. Returns 0 if the parameter is absent.
    pub(super) fn duration_ms(&mut self, name: &str) -> Result<u64, Failure> {
        let expected = "a positive duration such as 500ms, 30s, 1h30m or 7d";
        Ok(self.take_parsed(name, expected, parse_duration_ms)?.unwrap_or(0))
    }

    /// Consumes the query parameter `name` if its value is exactly `keyword`. Returns true if it did.
    pub(super) fn take_keyword(&mut self, name: &str, keyword: &str) -> bool {
        let is_keyword = |(parameter, value): &(Bytes, Bytes)| parameter == name && value == keyword;
        let position = self.parameters.iter().position(is_keyword);
        position.map(|index| self.parameters.remove(index)).is_some()
    }

    pub(super) fn replicas(&mut self, name: &str) -> Result<Option<Replicas>, Failure> {
        self.take_parsed(name, "a number, one, quorum or all", |text| {
            let amount = match text {
                "one" => Amount::Level(Level::One.into()),
                "quorum" => Amount::Level(Level::Quorum.into()),
                "all" => Amount::Level(Level::All.into()),
                count => Amount::Count(count.parse().ok()?),
            };
            Some(Replicas { amount: Some(amount) })
        })
    }

    /// Rejects any unconsumed parameter, so that a mistyped `ttl` does not store a session forever.
    pub(super) fn finish(&self) -> Result<(), Failure> {
        let Some((name, _)) = self.parameters.first() else {
            return Ok(());
        };
        let name = escape(&name[..name.len().min(64)]);
        Err(Failure::invalid(format!(
            "this request takes no parameter \"{name}\""
        )))
    }
}

/// Percent-encodes a key so that it can be appended to the URL of its bucket.
pub(super) fn escape(key: &[u8]) -> String {
    // Clients remove the segments `.` and `..` from a path before they send it (RFC 3986, section 5.2.4).
    if key == b"." || key == b".." {
        return "%2E".repeat(key.len());
    }
    let has_dots = key
        .split(|byte| *byte == b'/')
        .any(|part| part == b"." || part == b"..");
    percent_encode(key, if has_dots { ESCAPED } else { ESCAPED_BUT_SLASH }).to_string()
}

/// Encodes a context or page token as URL-safe base64, for use in headers and URLs.
pub(super) fn encode_token(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

pub(super) fn decode_token(text: &str) -> Option<Bytes> {
    URL_SAFE_NO_PAD.decode(text).ok().map(Bytes::from)
}

/// Returns true if the request has the preference `return=minimal` (RFC 7240, section 4.2).
pub(super) fn prefers_minimal(headers: &HeaderMap) -> bool {
    let values = headers
        .get_all("prefer")
        .iter()
        .filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|preference| {
        let without_parameters = preference.split(';').next().unwrap_or_default();
        without_parameters.split_once('=').is_some_and(|(name, value)| {
            name.trim().eq_ignore_ascii_case("return") && value.trim().trim_matches('"') == "minimal"
        })
    })
}

/// Derives the op id by hashing the `Idempotency-Key` header, which may be any text. Returns empty bytes if
/// the header is absent.
pub(super) fn op_id(headers: &HeaderMap) -> Bytes {
    let key = headers.get("idempotency-key").filter(|key| !key.is_empty());
    key.map_or_else(Bytes::new, |key| {
        Bytes::copy_from_slice(&digest(&SHA256, key.as_bytes()).as_ref()[..16])
    })
}

/// Parses a positive duration, rounded up to milliseconds. A number without a unit is in seconds.
fn parse_duration_ms(text: &str) -> Option<u64> {
    let ms = if let Ok(seconds) = text.parse::<u64>() {
        seconds.checked_mul(1000)?
    } else {
        let span: Span = text.parse().ok()?;
        let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
        u64::try_from(u128::try_from(duration.as_nanos()).ok()?.div_ceil(1_000_000)).ok()?
    };
    (ms > 0).then_some(ms)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};
    use tonic::codegen::http::Request;

    use super::*;

    #[test]
    fn durations_parse_with_units_and_default_to_seconds() {
        let read = ["30", "30s", "5ms", "2h", "7d"].map(parse_duration_ms);
        assert_eq!(read, [30_000, 30_000, 5, 7_200_000, 604_800_000].map(Some));
        // The duration formats of Go and Java.
        let read = ["30m0s", "1h30m", "1.5s", "1m0.0001s", "PT30M"].map(parse_duration_ms);
        assert_eq!(read, [1_800_000, 5_400_000, 1500, 60_001, 1_800_000].map(Some));
        for bad in [
            "",
            "s",
            "0",
            "0s",
            "-1",
            "-1s",
            "1h30",
            "1M",
            "1mo",
            "1\u{e9}",
            "99999999999999999d",
        ] {
            assert_eq!(parse_duration_ms(bad), None, "{bad:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(40), ..ProptestConfig::default() })]
        #[test]
        fn an_escaped_key_is_read_back_from_path_and_query(
            key in vec(prop_oneof![any::<u8>(), select(&b"./%+&=?#"[..])], 1..12),
        ) {
            let escaped = escape(&key);
            prop_assert!(escaped.split('/').all(|segment| segment != "." && segment != ".."));
            let request = Request::get(format!("/v1/carts/{escaped}?add={escaped}&add=a+b")).body(());
            let mut parsed = ParsedRequest::parse(&request.unwrap().into_parts().0).unwrap();
            prop_assert!(parsed.finish().is_err());
            prop_assert_eq!(parsed.take_all("add"), [&key[..], b"a b"]);
            prop_assert_eq!(parsed.key.unwrap(), key);
        }
    }
}

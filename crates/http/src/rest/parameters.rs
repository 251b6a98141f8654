//! The query string. An unknown parameter is rejected, so that a typo is never ignored. Handlers
//! consume the others by name.

use std::borrow::Cow;

use percent_encoding::percent_decode;
use raftkv_front_end::http::error::{ApiError, quoted};
use raftkv_store::{Consistency, KeyRange};

type Decoded<'a> = Cow<'a, [u8]>;

#[derive(Debug, Default)]
pub struct Parameters<'a> {
    /// The names and values that no handler has consumed yet.
    rest: Vec<(Decoded<'a>, Decoded<'a>)>,
}

impl<'a> Parameters<'a> {
    pub fn parse(query: &'a str) -> Result<Self, ApiError> {
        let mut parameters = Vec::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decode(name);
            if parameters.iter().any(|(other, _)| *other == name) {
                return Err(ApiError::bad_request(format!("{} is given twice", quoted(&name))));
            }
            parameters.push((name, decode(value)));
        }
        Ok(Parameters { rest: parameters })
    }

    /// Parses a query that may have only the `accepted` parameters.
    pub fn parse_only(query: &'a str, accepted: &[&str]) -> Result<Self, ApiError> {
        let parameters = Parameters::parse(query)?;
        let is_accepted = |name: &[u8]| accepted.iter().any(|other| other.as_bytes() == name);
        let Some((name, _)) = parameters.rest.iter().find(|(name, _)| !is_accepted(name)) else {
            return Ok(parameters);
        };
        let advice = match accepted {
            // Users of etcd and Consul write `/v1/kv/app/?prefix=true` or `?recurse`.
            _ if matches!(&name[..], b"prefix" | b"recurse" | b"recursive") => {
                "; for all keys with a prefix, use /v1/kv?prefix=PREFIX".to_owned()
            }
            [] => "; this request takes no parameters; write a question mark in a key as %3F".to_owned(),
            _ => format!("; this request accepts {}", accepted.join(", ")),
        };
        Err(ApiError::bad_request(format!("unknown parameter {}", quoted(name))).advise(&advice))
    }

    /// Returns whether all parameters have been consumed.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Returns whether a parameter with this value is still unconsumed.
    pub fn contains(&self, name: &[u8], value: &[u8]) -> bool {
        self.rest.iter().any(|(other_name, other_value)| *other_name == name && *other_value == value)
    }

    /// Consumes a parameter with an arbitrary value.
    pub fn bytes(&mut self, name: &'static str) -> Option<Decoded<'a>> {
        let index = self.rest.iter().position(|(other, _)| *other == name.as_bytes())?;
        Some(self.rest.swap_remove(index).1)
    }

    /// Consumes a parameter and parses it. `what` describes the valid values in the error message.
    fn parsed<T>(
        &mut self,
        name: &'static str,
        what: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, ApiError> {
        let Some(value) = self.bytes(name) else { return Ok(None) };
        let parsed = std::str::from_utf8(&value).ok().and_then(parse);
        parsed.map(Some).ok_or_else(|| ApiError::bad_request(format!("{name}= must be {what}, not {}", quoted(&value))))
    }

    /// Consumes a parameter whose value does not matter.
    pub fn ignore(&mut self, name: &'static str) {
        self.bytes(name);
    }

    /// Consumes a number from 0 to 2^63 - 1.
    pub fn number(&mut self, name: &'static str) -> Result<Option<u64>, ApiError> {
        self.parsed(name, "a whole number", |text| {
            let number: u64 = text.parse().ok()?;
            let is_valid = !text.starts_with('+') && i64::try_from(number).is_ok();
            is_valid.then_some(number)
        })
    }

    pub fn signed(&mut self, name: &'static str) -> Result<Option<i64>, ApiError> {
        self.parsed(name, "a whole number", |text| text.parse().ok())
    }

    /// Consumes `name`, `name=true` or `name=false`. Case is ignored, because Python sends `True`.
    pub fn flag(&mut self, name: &'static str) -> Result<bool, ApiError> {
        let flag = self.parsed(name, "true or false", |text| match text.to_ascii_lowercase().as_str() {
            "" | "true" | "1" => Some(true),
            "false" | "0" => Some(false),
            _ => None,
        })?;
        Ok(flag.unwrap_or(false))
    }

    /// Consumes a duration like `30s`, and returns it in milliseconds.
    pub fn millis(&mut self, name: &'static str) -> Result<Option<u64>, ApiError> {
        self.parsed(name, "a duration like 30s, 5m or 2h, up to 3660d", parse_millis)
    }

    pub fn consistency(&mut self) -> Result<Consistency, ApiError> {
        let consistency = self.parsed("consistency", "linearizable or stale", |text| match text {
            "linearizable" => Some(Consistency::Linearizable),
            "stale" => Some(Consistency::Stale),
            _ => None,
        })?;
        Ok(consistency.unwrap_or(Consistency::Linearizable))
    }

    /// Consumes a range, if there is one: `prefix=`, or `start=` and `end=`, or `key=`.
    pub fn range(&mut self) -> Result<Option<KeyRange<'static>>, ApiError> {
        range(["key", "prefix", "start", "end"].map(|name| self.bytes(name).map(Cow::into_owned)))
    }
}

/// Returns the range that a key, a prefix, a start and an end describe, if any is given.
pub fn range(fields: [Option<Vec<u8>>; 4]) -> Result<Option<KeyRange<'static>>, ApiError> {
    match fields.map(|field| field.map(Cow::Owned)) {
        [None, None, None, None] => Ok(None),
        [Some(key), None, None, None] => Ok(Some(KeyRange::One(key))),
        [None, Some(prefix), None, None] => Ok(Some(KeyRange::Prefix(prefix))),
        [None, None, start, end] => Ok(Some(KeyRange::Span { start: start.unwrap_or_default(), end })),
        _ => Err(ApiError::bad_request("use either key=, or prefix=, or start= and end=")),
    }
}

/// Decodes a name or a value of a query or a form.
pub fn decode(text: &str) -> Decoded<'_> {
    if !text.bytes().any(|byte| matches!(byte, b'+' | b'%')) {
        return text.as_bytes().into();
    }
    percent_decode(text.replace('+', " ").as_bytes()).collect()
}

/// Maximum TTL and wait time: 3660 days.
const MILLIS_MAX: u64 = 10 * 366 * 24 * 3_600_000;

pub fn parse_millis(text: &str) -> Option<u64> {
    let millis = raftkv_store::duration::parse(text)?.as_millis();
    let millis = u64::try_from(millis).ok()?;
    (1..=MILLIS_MAX).contains(&millis).then_some(millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_decoded_and_all_taken() {
        let mut parameters = Parameters::parse("prefix=a%2Fb+c%2B&limit=5&keys_only&ttl=2m").unwrap();
        assert_eq!(parameters.range().unwrap(), Some(KeyRange::Prefix(b"a/b c+"[..].into())));
        assert_eq!((parameters.number("limit").unwrap(), parameters.flag("keys_only").unwrap()), (Some(5), true));
        assert!(!parameters.is_empty());
        assert_eq!(parameters.millis("ttl").unwrap(), Some(120_000));
        assert!(parameters.is_empty());
    }

    #[test]
    fn unknown_query_is_rejected() {
        let consistency = |query| Parameters::parse_only(query, &["consistency"])?.consistency();
        for query in ["", "consistency=linearizable", "&consistency=linearizable&"] {
            assert_eq!(consistency(query).unwrap(), Consistency::Linearizable, "{query:?}");
        }
        assert_eq!(consistency("consistency=stale").unwrap(), Consistency::Stale);
        for (query, named) in [
            ("consistency=Stale", "'Stale'"),
            ("consistency", "not ''"),
            ("consistancy=stale", "'consistancy'"),
            ("x", "'x'"),
            ("consistency=stale&consistency=linearizable", "twice"),
        ] {
            let rejection = consistency(query).unwrap_err();
            assert!(rejection.line().contains(named), "{query}: {}", rejection.line());
        }
        assert!(Parameters::parse_only("consistency=stale", &[]).is_err());
    }

    #[test]
    fn wrong_parameter_is_rejected() {
        assert!(Parameters::parse("a=1&a=2").is_err());
        assert!(Parameters::parse("prev=yes").unwrap().flag("prev").is_err());
        assert!(Parameters::parse("prefix=a&key=b").unwrap().range().is_err());
        for number in ["", "-1", "+1", "x", "99999999999999999999"] {
            assert!(Parameters::parse(&format!("n={}", number.replace('+', "%2B"))).unwrap().number("n").is_err());
        }
        assert_eq!(parse_millis("1h30m"), Some(5_400_000));
        for time in ["", "5", "s", "0s", "-1s", "1x", "1us", "3661d", "99999999999999d"] {
            assert_eq!(parse_millis(time), None, "{time}");
        }
    }
}

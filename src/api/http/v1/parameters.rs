//! The query of a request. Each parameter is taken by name, and any that is left is refused, so
//! that a mistyped name is never ignored.

use std::borrow::Cow;

use percent_encoding::percent_decode;

use super::super::reply::ApiError;
use super::super::target::quoted;
use raftkv_kv::{Consistency, KeyRange};

/// Names and values, both decoded.
#[derive(Debug)]
pub struct Parameters(Vec<(String, Vec<u8>)>);

impl Parameters {
    pub fn parse(query: Option<&str>) -> Result<Self, ApiError> {
        let mut parameters: Vec<(String, Vec<u8>)> = Vec::new();
        for pair in query.unwrap_or("").split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let [name, value] = [name, value].map(|text| {
                let spaces = text.replace('+', " ");
                percent_decode(spaces.as_bytes()).collect::<Vec<u8>>()
            });
            let name = String::from_utf8_lossy(&name).into_owned();
            if parameters.iter().any(|(other, _)| *other == name) {
                return Err(ApiError::bad_request(format!("{} is given twice", quoted(&name))));
            }
            parameters.push((name, value));
        }
        Ok(Parameters(parameters))
    }

    /// Takes a parameter of any bytes.
    pub fn bytes(&mut self, name: &str) -> Option<Vec<u8>> {
        let header = self.0.iter().position(|(other, _)| other == name)?;
        Some(self.0.swap_remove(header).1)
    }

    fn parsed<T>(&mut self, name: &str, what: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Option<T>, ApiError> {
        let Some(value) = self.bytes(name) else { return Ok(None) };
        let parsed = std::str::from_utf8(&value).ok().and_then(parse);
        parsed.map(Some).ok_or_else(|| {
            ApiError::bad_request(format!("{name}= takes {what}, not {}", quoted(&String::from_utf8_lossy(&value))))
        })
    }

    /// Takes a number from 0 to 2^63 - 1.
    pub fn number(&mut self, name: &str) -> Result<Option<u64>, ApiError> {
        let is_valid = |text: &str, number: u64| !text.starts_with('+') && i64::try_from(number).is_ok();
        self.parsed(name, "a whole number", |text| text.parse().ok().filter(|number| is_valid(text, *number)))
    }

    pub fn signed(&mut self, name: &str) -> Result<Option<i64>, ApiError> {
        self.parsed(name, "a whole number", |text| text.parse().ok())
    }

    /// Takes `name`, `name=true` or `name=false`.
    pub fn flag(&mut self, name: &str) -> Result<bool, ApiError> {
        let flag = self.parsed(name, "true or false", |text| match text {
            "" | "true" | "1" => Some(true),
            "false" | "0" => Some(false),
            _ => None,
        })?;
        Ok(flag.unwrap_or(false))
    }

    /// Takes a time like `30s`, in milliseconds.
    pub fn millis(&mut self, name: &str) -> Result<Option<u64>, ApiError> {
        self.parsed(name, "a time like 30s, 5m or 2h, up to 3660d", parse_millis)
    }

    pub fn consistency(&mut self) -> Result<Consistency, ApiError> {
        let consistency = self.parsed("consistency", "linearizable or stale", |text| match text {
            "linearizable" => Some(Consistency::Linearizable),
            "stale" => Some(Consistency::Stale),
            _ => None,
        })?;
        Ok(consistency.unwrap_or(Consistency::Linearizable))
    }

    /// Takes a range: `prefix=`, or `start=` and `end=`, or `key=`. Returns `None` if there is
    /// none.
    pub fn range(&mut self) -> Result<Option<KeyRange<'static>>, ApiError> {
        let [key, prefix, start, end] = ["key", "prefix", "start", "end"].map(|name| self.bytes(name).map(Cow::Owned));
        match (key, prefix, start, end) {
            (None, None, None, None) => Ok(None),
            (Some(key), None, None, None) => Ok(Some(KeyRange::One(key))),
            (None, Some(prefix), None, None) => Ok(Some(KeyRange::Prefix(prefix))),
            (None, None, start, end) => Ok(Some(KeyRange::Span { start: start.unwrap_or_default(), end })),
            _ => Err(ApiError::bad_request("use either key=, or prefix=, or start= and end=")),
        }
    }

    /// Refuses what was not taken.
    pub fn end(&self) -> Result<(), ApiError> {
        match self.0.first() {
            Some((name, _)) => Err(ApiError::bad_request(format!("unknown parameter {}", quoted(name)))),
            None => Ok(()),
        }
    }
}

/// Longest time to live and longest wait: 3660 days.
const MILLIS_MAX: u64 = 10 * 366 * 24 * 3_600_000;

pub fn parse_millis(text: &str) -> Option<u64> {
    const UNITS: [(&str, u64); 5] = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 24 * 3_600_000)];
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
    let (_, factor) = UNITS.iter().find(|(name, _)| *name == unit)?;
    number.parse::<u64>().ok()?.checked_mul(*factor).filter(|millis| (1..=MILLIS_MAX).contains(millis))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_decoded_and_all_taken() {
        let mut parameters = Parameters::parse(Some("prefix=a%2Fb+c%2B&limit=5&keys_only&ttl=2m")).unwrap();
        assert_eq!(parameters.range().unwrap(), Some(KeyRange::Prefix(b"a/b c+"[..].into())));
        assert_eq!((parameters.number("limit").unwrap(), parameters.flag("keys_only").unwrap()), (Some(5), true));
        assert!(parameters.end().unwrap_err().line().contains("'ttl'"));
        assert_eq!(parameters.millis("ttl").unwrap(), Some(120_000));
        assert!(parameters.end().is_ok());
    }

    #[test]
    fn wrong_parameter_is_refused() {
        assert!(Parameters::parse(Some("a=1&a=2")).is_err());
        assert!(Parameters::parse(Some("prefix=a&key=b")).unwrap().range().is_err());
        for number in ["", "-1", "+1", "x", "99999999999999999999"] {
            assert!(
                Parameters::parse(Some(&format!("n={}", number.replace('+', "%2B")))).unwrap().number("n").is_err()
            );
        }
        for time in ["", "5", "s", "0s", "-1s", "1y", "99999999999999d"] {
            assert_eq!(parse_millis(time), None, "{time}");
        }
    }
}

//! Parses the durations in flags and requests.

use std::time::Duration;

/// Parses a duration such as `100ms`, `1.5s` or `1h30m`. The largest unit is the week, so that a
/// mistyped `5M` does not mean five months.
pub fn parse(text: &str) -> Option<Duration> {
    // humantime panics on some sums near `u64::MAX` seconds, which these limits rule out.
    let is_short = text.len() <= 32 && text.split(char::is_alphabetic).all(|number| number.len() <= 12);
    let is_calendar_unit = |unit: &str| unit.starts_with(['M', 'y']) || unit.starts_with("mo");
    let has_calendar_unit = text.split(|letter: char| !letter.is_alphabetic()).any(is_calendar_unit);
    if is_short && !has_calendar_unit { humantime::parse_duration(text).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflow_and_calendar_units_are_rejected() {
        assert_eq!(parse("1day 1h30m"), Some(Duration::from_mins(25 * 60 + 30)));
        for text in ["18446744073709551615s1000ms", "1844674407 3709551615s1000ms", "584542046090y", "5M", "1month"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}

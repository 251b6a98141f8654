//! Formats numbers as Redis does.
//!
//! Scripts turn floats into JSON and into the arguments of commands. The text ends up in stored
//! values, so it must match what the same script writes on Redis.

/// Formats a finite number like `%.14g` in C, which Lua 5.1 and `cjson` use.
pub fn rounded(number: f64) -> String {
    if number.fract() == 0.0 && number.abs() < 1e14 {
        return number.to_string();
    }
    // One digit before the point and 13 after it make 14 significant digits.
    let decimal = Decimal::parse(&format!("{number:.13e}"));
    if (-4..14).contains(&decimal.exponent) { decimal.plain() } else { decimal.scientific(2) }
}

/// Formats the argument of a command like Redis 7.2, with the fewest digits that identify it.
pub fn argument(number: f64) -> String {
    if number.fract() == 0.0 && number.abs() <= (1_i64 << 62) as f64 {
        return (number as i64).to_string();
    }
    if !number.is_finite() {
        let sign = if number.is_sign_negative() { "-" } else { "" };
        return format!("{sign}{}", if number.is_nan() { "nan" } else { "inf" });
    }
    let decimal = Decimal::parse(&format!("{number:e}"));
    // `places` counts the digits after the decimal point. It is negative for an integer with
    // trailing zeros: -2 for 1500. The thresholds are those at which Redis switches to scientific
    // notation.
    let places = decimal.digits.len() as i32 - 1 - decimal.exponent;
    let is_plain = if places <= 0 { places > -8 } else { places < 7 || decimal.exponent.abs() < 4 };
    if is_plain { decimal.plain() } else { decimal.scientific(1) }
}

/// A finite number other than zero.
struct Decimal {
    sign: &'static str,
    /// Without leading and trailing zeros.
    digits: String,
    /// The power of ten of the first digit.
    exponent: i32,
}

impl Decimal {
    /// Parses the output of `{:e}`.
    fn parse(text: &str) -> Self {
        let (sign, text) = text.strip_prefix('-').map_or(("", text), |rest| ("-", rest));
        let (mantissa, exponent) = text.split_once('e').expect("the number has an exponent");
        let digits = mantissa.trim_end_matches('0').replace('.', "");
        Decimal { sign, digits, exponent: exponent.parse().expect("the exponent is an integer") }
    }

    /// Formats the number without an exponent: `1500`, `1.5` or `0.015`.
    fn plain(&self) -> String {
        let Decimal { sign, digits, exponent } = self;
        // `whole` counts the digits before the point. `Err` means a negative exponent.
        match usize::try_from(*exponent).map(|exponent| exponent + 1) {
            Ok(whole) if whole >= digits.len() => format!("{sign}{digits:0<whole$}"),
            Ok(whole) => format!("{sign}{}.{}", &digits[..whole], &digits[whole..]),
            Err(_) => format!("{sign}0.{}{digits}", "0".repeat(exponent.unsigned_abs() as usize - 1)),
        }
    }

    /// Formats the number like `1.5e+03`, with at least `exponent_digits` in the exponent.
    fn scientific(&self, exponent_digits: usize) -> String {
        let (first, rest) = self.digits.split_at(1);
        let point = if rest.is_empty() { "" } else { "." };
        format!("{}{first}{point}{rest}e{:+0width$}", self.sign, self.exponent, width = exponent_digits + 1)
    }
}

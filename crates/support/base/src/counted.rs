//! Singular and plural in messages.

use std::fmt::Display;

/// Returns a count with its noun, such as "1 key" or "2 keys". The plural must be `noun` plus "s".
pub fn counted(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    let ending = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{ending}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        assert_eq!([0, 1, 2, 11].map(|count| counted(count, "key")), ["0 keys", "1 key", "2 keys", "11 keys"]);
    }
}

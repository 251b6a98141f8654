//! Matches Lua patterns within the deadline. Lua's own matcher cannot be interrupted, and a short
//! pattern can keep it busy for years.
//!
//! `library/string.lua` builds `find`, `match`, `gmatch` and `gsub` on [`search`]. The terms are
//! those of the Lua manual: the *subject* is the searched string, a *class* such as `a`, `%d` or
//! `[a-z]` matches one byte, and a *capture* is a part in parentheses.

use memchr::memmem;
use mlua::{IntoLuaMulti, Lua, LuaString, MultiValue, Value};

use crate::limits::check_deadline;

const CAPTURES_MAX: usize = 32;
const DEPTH_MAX: usize = 200;
/// The bytes that the matcher examines between two checks of the deadline.
const STEPS_PER_CHECK: usize = 10_000;

/// Finds the first match of `pattern` after `offset` bytes of `subject`.
///
/// Returns the first and last position of the match, followed by its captures. Returns `nil` if
/// there is no match, or `false` and a message if the pattern is malformed. Positions start at 1.
/// With `is_plain`, the pattern is literal text.
pub fn search(
    lua: &Lua,
    (subject, pattern, offset, is_plain): (LuaString, LuaString, usize, bool),
) -> mlua::Result<MultiValue> {
    let subject = &*subject.as_bytes();
    let pattern = &*pattern.as_bytes();
    let mut matcher = Matcher { lua, subject, captures: Vec::new(), steps: 0 };
    let found = if is_plain {
        let start = subject.get(offset..).and_then(|rest| memmem::find(rest, pattern));
        Ok(start.map(|start| (offset + start, offset + start + pattern.len())))
    } else {
        matcher.find(pattern, offset)
    };
    let mut values = match found {
        Ok(Some((start, end))) => (start + 1, end).into_lua_multi(lua)?,
        Ok(None) => return Value::Nil.into_lua_multi(lua),
        Err(LibraryError::Invalid(message)) => return (false, message).into_lua_multi(lua),
        Err(LibraryError::Limit(error)) => return Err(error),
    };
    for capture in matcher.captures {
        values.push_back(match capture {
            Capture::Open(_) => return (false, "unfinished capture").into_lua_multi(lua),
            Capture::Closed(start, end) => Value::String(lua.create_string(&subject[start..end])?),
            Capture::Position(at) => Value::Number((at + 1) as f64),
        });
    }
    Ok(values)
}

type LibraryError = crate::limits::LibraryError<&'static str>;

#[derive(Clone, Copy)]
enum Capture {
    /// The start of a capture whose `)` has not been matched yet.
    Open(usize),
    /// The start and the end of a capture.
    Closed(usize, usize),
    /// The empty capture `()`, which yields its position.
    Position(usize),
}

/// The end of a match in the subject, if there is a match.
type MatchResult = Result<Option<usize>, LibraryError>;

/// A backtracking matcher. A failed attempt leaves the captures as it found them.
struct Matcher<'a> {
    lua: &'a Lua,
    subject: &'a [u8],
    captures: Vec<Capture>,
    steps: usize,
}

impl Matcher<'_> {
    /// Returns the start and the end of the first match from `offset` on.
    fn find(&mut self, pattern: &[u8], offset: usize) -> Result<Option<(usize, usize)>, LibraryError> {
        let anchored = pattern.strip_prefix(b"^");
        for start in offset..=self.subject.len() {
            if let Some(end) = self.sequence(anchored.unwrap_or(pattern), start, 0)? {
                return Ok(Some((start, end)));
            }
            if anchored.is_some() {
                break;
            }
        }
        Ok(None)
    }

    /// Matches all of `pattern` at the offset `at`.
    fn sequence(&mut self, mut pattern: &[u8], mut at: usize, depth: usize) -> MatchResult {
        if depth > DEPTH_MAX {
            return Err(LibraryError::Invalid("pattern too complex"));
        }
        loop {
            self.spend(1)?;
            let (end, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.subject.len()).then_some(at)),
                [b'(', b')', rest @ ..] => return self.open(Capture::Position(at), rest, at, depth + 1),
                [b'(', rest @ ..] => return self.open(Capture::Open(at), rest, at, depth + 1),
                [b')', rest @ ..] => return self.close(rest, at, depth + 1),
                [b'%', b'b', open, close, rest @ ..] => (self.balanced(*open, *close, at)?, rest),
                [b'%', b'b', ..] => return Err(LibraryError::Invalid("unbalanced pattern")),
                // A frontier matches between a byte outside the set and a byte inside it.
                [b'%', b'f', b'[', ..] => {
                    let (set, rest) = self.split_class(&pattern[2..])?;
                    let before = at.checked_sub(1).map_or(0, |index| self.subject[index]);
                    let after = self.subject.get(at).copied().unwrap_or(0);
                    ((!in_class(set, before) && in_class(set, after)).then_some(at), rest)
                }
                [b'%', b'f', ..] => return Err(LibraryError::Invalid("missing '[' after '%f' in pattern")),
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.back_reference(*digit, at)?, rest),
                _ => match self.split_class(pattern)? {
                    (class, [quantifier @ (b'*' | b'+' | b'?' | b'-'), rest @ ..]) => {
                        return self.repeat(class, *quantifier, rest, at, depth + 1);
                    }
                    (class, rest) => (self.accepts(class, at)?.then_some(at + 1), rest),
                },
            };
            let Some(end) = end else { return Ok(None) };
            pattern = rest;
            at = end;
        }
    }

    /// Matches a class with a quantifier, and then `rest`. `-` tries the fewest repetitions first,
    /// and `*`, `+` and `?` try the most.
    fn repeat(&mut self, class: &[u8], quantifier: u8, rest: &[u8], at: usize, depth: usize) -> MatchResult {
        let mut end = at;
        if quantifier == b'-' {
            loop {
                let found = self.sequence(rest, end, depth)?;
                if found.is_some() || !self.accepts(class, end)? {
                    return Ok(found);
                }
                end += 1;
            }
        }
        // Take as many bytes as possible, but at most one for `?`. Then give them back one by one.
        while (quantifier != b'?' || end == at) && self.accepts(class, end)? {
            end += 1;
        }
        let end_min = if quantifier == b'+' { at + 1 } else { at };
        for end in (end_min..=end).rev() {
            if let found @ Some(_) = self.sequence(rest, end, depth)? {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// Starts a capture, and matches `rest`.
    fn open(&mut self, capture: Capture, rest: &[u8], at: usize, depth: usize) -> MatchResult {
        if self.captures.len() == CAPTURES_MAX {
            return Err(LibraryError::Invalid("too many captures"));
        }
        self.captures.push(capture);
        let found = self.sequence(rest, at, depth)?;
        if found.is_none() {
            self.captures.pop();
        }
        Ok(found)
    }

    /// Ends the innermost open capture, and matches `rest`.
    fn close(&mut self, rest: &[u8], at: usize, depth: usize) -> MatchResult {
        let innermost = self.captures.iter().enumerate().rev().find_map(|(index, capture)| match capture {
            Capture::Open(start) => Some((index, *start)),
            Capture::Closed(..) | Capture::Position(_) => None,
        });
        let (index, start) = innermost.ok_or(LibraryError::Invalid("invalid pattern capture"))?;
        self.captures[index] = Capture::Closed(start, at);
        let found = self.sequence(rest, at, depth)?;
        if found.is_none() {
            self.captures[index] = Capture::Open(start);
        }
        Ok(found)
    }

    /// Matches `%bxy`: the text from `open` to its corresponding `close`.
    fn balanced(&mut self, open: u8, close: u8, at: usize) -> MatchResult {
        if self.subject.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut level = 1_usize;
        let length = self.subject[at + 1..].iter().position(|&byte| {
            if byte == close {
                level -= 1;
            } else if byte == open {
                level += 1;
            }
            level == 0
        });
        self.spend(length.unwrap_or(self.subject.len()))?;
        // `length` excludes the two delimiters.
        Ok(length.map(|length| at + length + 2))
    }

    /// Matches `%1` to `%9`: the text of an earlier capture.
    fn back_reference(&mut self, digit: u8, at: usize) -> MatchResult {
        match digit.checked_sub(b'1').and_then(|index| self.captures.get(usize::from(index))) {
            Some(&Capture::Closed(start, end)) => {
                self.spend(end - start)?;
                Ok(self.subject[at..].starts_with(&self.subject[start..end]).then_some(at + end - start))
            }
            Some(Capture::Position(_)) => Ok(None),
            Some(Capture::Open(_)) | None => Err(LibraryError::Invalid("invalid capture index")),
        }
    }

    /// Splits a non-empty pattern into its first character class and the rest.
    fn split_class<'p>(&mut self, pattern: &'p [u8]) -> Result<(&'p [u8], &'p [u8]), LibraryError> {
        let length = match pattern {
            [b'%'] => return Err(LibraryError::Invalid("malformed pattern (ends with '%')")),
            [b'%', ..] => 2,
            [b'[', ..] => {
                // The first member of a set can be `]`.
                let mut end = if pattern.get(1) == Some(&b'^') { 2 } else { 1 };
                loop {
                    let byte = pattern.get(end).ok_or(LibraryError::Invalid("malformed pattern (missing ']')"))?;
                    end += if *byte == b'%' { 2 } else { 1 };
                    if pattern.get(end) == Some(&b']') {
                        break end + 1;
                    }
                }
            }
            _ => 1,
        };
        self.spend(length)?;
        Ok(pattern.split_at(length))
    }

    fn accepts(&mut self, class: &[u8], at: usize) -> Result<bool, LibraryError> {
        self.spend(class.len())?;
        Ok(self.subject.get(at).is_some_and(|&byte| in_class(class, byte)))
    }

    /// Counts work, and checks the deadline regularly.
    fn spend(&mut self, steps: usize) -> Result<(), LibraryError> {
        self.steps += steps;
        if self.steps >= STEPS_PER_CHECK {
            self.steps = 0;
            check_deadline(self.lua)?;
        }
        Ok(())
    }
}

fn in_class(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', letter] => in_named_class(*letter, byte),
        [b'[', b'^', members @ .., b']'] => !in_set(members, byte),
        [b'[', members @ .., b']'] => in_set(members, byte),
        _ => class == [byte],
    }
}

fn in_set(mut members: &[u8], byte: u8) -> bool {
    loop {
        let (is_member, rest) = match members {
            [] => return false,
            [b'%', letter, rest @ ..] => (in_named_class(*letter, byte), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [single, rest @ ..] => (*single == byte, rest),
        };
        if is_member {
            return true;
        }
        members = rest;
    }
}

/// Matches a class such as `%d`. An uppercase letter means the complement.
fn in_named_class(letter: u8, byte: u8) -> bool {
    let is_member = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return letter == byte,
    };
    is_member != letter.is_ascii_uppercase()
}

//! Canonical JSON text: no whitespace, no duplicate member names, and one spelling for each string and number.
//! Equal scalars therefore have equal bytes.

use std::borrow::Cow;
use std::ops::Range;

use serde::de::IgnoredAny;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::duplicates::Duplicates;
use super::error::{JsonError, Result};
use super::limits::check_depth;
use super::number::Number;

/// The canonical text of one value.
pub(super) struct Canonical<'a> {
    pub text: Cow<'a, [u8]>,
    /// The number of nested arrays and objects; 0 for a scalar.
    pub depth: usize,
}

/// Validates JSON text and converts it to canonical form. Text that is already canonical is not copied. `allocate`
/// can reject the memory that the conversion needs.
pub(super) fn parse<'a>(input: &'a [u8], allocate: &dyn Fn(usize) -> Result<()>) -> Result<Canonical<'a>> {
    serde_json::from_str::<IgnoredAny>(str::from_utf8(input)?)?;
    let mut output = Rewriter { input, copied: 0, text: Vec::new(), allocate };
    // For each open container: the index of its first entry in `name_hashes`.
    let mut open = Vec::new();
    // For each member of the open objects: the hash of its name, and its offset in the output.
    let (mut name_hashes, mut member_starts) = (Vec::new(), Vec::new());
    let (mut duplicates, mut last_string) = (Duplicates::default(), Cow::default());
    let (mut depth, mut end, mut longest_decoded) = (0, 0, 0);
    for token in tokens(input) {
        let range = end..end + token.len();
        end = range.end;
        match token {
            [b'[' | b'{'] => {
                open.push(name_hashes.len());
                depth = depth.max(open.len());
                check_depth(depth)?;
            }
            [b']' | b'}'] => {
                let first = open.pop().unwrap_or_default();
                let hashes: &mut [u64] = name_hashes.get_mut(first..).unwrap_or_default();
                hashes.sort_unstable();
                if !hashes.is_sorted_by(|left, right| left < right) {
                    output.replace(end..end, b"")?;
                    duplicates.find(
                        &output.text,
                        member_starts.get(first..).unwrap_or_default(),
                        allocate,
                    )?;
                }
                name_hashes.truncate(first);
                member_starts.truncate(first);
            }
            [b':'] => {
                if name_hashes.len() == name_hashes.capacity() {
                    allocate(2 * size_of_val(name_hashes.as_slice()))?;
                }
                name_hashes.push(xxh3_64(&last_string));
                member_starts.push(output.text.len() + range.start - output.copied - last_string.len());
            }
            [b'"', ..] if !is_canonical_string(token) => {
                allocate(2 * token.len().saturating_sub(longest_decoded))?;
                longest_decoded = token.len().max(longest_decoded);
                last_string = quote(&serde_json::from_slice::<String>(token)?).into();
                if *last_string != *token {
                    output.replace(range, &last_string)?;
                }
            }
            [b'"', ..] => last_string = token.into(),
            [b'0'..=b'9', ..] if token.len() < 20 && token.iter().all(u8::is_ascii_digit) => {}
            [b'-' | b'0'..=b'9', ..] => {
                let text = Number::parse(token).ok_or(JsonError::NumberRange)?.text();
                if *text != *token {
                    output.replace(range, &text)?;
                }
            }
            [..=b' '] => output.replace(range, b"")?,
            _ => {}
        }
    }
    if output.copied == 0 {
        return Ok(Canonical { text: input.into(), depth });
    }
    output.replace(end..end, b"")?;
    Ok(Canonical { text: duplicates.remove(output.text, allocate)?.into(), depth })
}

/// Whether a valid string token has only the escape sequences that [`quote`] writes.
fn is_canonical_string(mut token: &[u8]) -> bool {
    while let Some(at) = memchr::memchr(b'\\', token) {
        token = match token.get(at + 1..).unwrap_or_default() {
            [b'"' | b'\\' | b'b' | b'f' | b'n' | b'r' | b't', rest @ ..]
            | [b'u', b'0', b'0', b'0', b'0'..=b'7' | b'b' | b'e' | b'f', rest @ ..]
            | [b'u', b'0', b'0', b'1', b'0'..=b'9' | b'a'..=b'f', rest @ ..] => rest,
            _ => return false,
        };
    }
    true
}

/// Copies the input only as far as the last replacement.
struct Rewriter<'a> {
    input: &'a [u8],
    copied: usize,
    text: Vec<u8>,
    allocate: &'a dyn Fn(usize) -> Result<()>,
}

impl Rewriter<'_> {
    fn replace(&mut self, range: Range<usize>, with: &[u8]) -> Result<()> {
        let unchanged = self.input.get(self.copied..range.start).unwrap_or_default();
        (self.allocate)(unchanged.len() + with.len())?;
        self.text.extend_from_slice(unchanged);
        self.text.extend_from_slice(with);
        self.copied = range.end;
        Ok(())
    }
}

/// The length of the string at the start of `text`, including its quotes.
#[inline]
pub(super) fn string_len(text: &[u8]) -> usize {
    /// Up to this length, a loop is faster than a vectorized search.
    const SHORT: usize = 24;
    let mut at = 1;
    while let Some(byte) = text.get(at) {
        at += match byte {
            b'"' => return at + 1,
            b'\\' => 2,
            _ if at < SHORT => 1,
            _ => text.get(at..).and_then(|rest| memchr::memchr2(b'"', b'\\', rest)).unwrap_or(text.len()),
        };
    }
    text.len()
}

/// The scalar, or the single byte of punctuation or whitespace, at the start of valid JSON text.
#[inline]
pub(super) fn first_token(text: &[u8]) -> &[u8] {
    let len = match text.first() {
        Some(b'"') => string_len(text),
        Some(b'[' | b']' | b'{' | b'}' | b',' | b':' | ..=b' ') => 1,
        _ => text.iter().take_while(|byte| !matches!(byte, b',' | b']' | b'}' | ..=b' ')).count(),
    };
    text.get(..len).unwrap_or(text)
}

pub(super) fn tokens(mut text: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || text.split_off(..first_token(text).len()).filter(|token| !token.is_empty()))
}

/// The canonical token for a string.
pub(super) fn quote(string: &str) -> Vec<u8> {
    serde_json::to_vec(string).unwrap_or_default()
}

/// The text between the quotes of a string token.
pub(super) fn inside_quotes(token: &[u8]) -> &[u8] {
    if let [_, inside @ .., _] = token { inside } else { &[] }
}

/// The UTF-8 content of a canonical string token.
pub(super) fn unquote(token: &[u8]) -> Cow<'_, [u8]> {
    match token.contains(&b'\\') {
        true => serde_json::from_slice::<String>(token).unwrap_or_default().into_bytes().into(),
        false => inside_quotes(token).into(),
    }
}

/// The length of [`unquote`]'s result. In canonical text, every escape sequence stands for one byte.
pub(super) fn unquoted_len(token: &[u8]) -> usize {
    let (mut rest, mut len) = (inside_quotes(token), 0);
    while let Some(at) = memchr::memchr(b'\\', rest) {
        len += at + 1;
        rest = rest.get(at + if rest.get(at + 1) == Some(&b'u') { 6 } else { 2 }..).unwrap_or_default();
    }
    len + rest.len()
}

/// Hashes the canonical tokens of a value. The result does not depend on the order of object members.
pub(super) fn fingerprint<'a>(mut tokens: impl Iterator<Item = &'a [u8]>) -> u128 {
    fn combine(left: u128, right: u128) -> u128 {
        xxh3_128([left.to_le_bytes(), right.to_le_bytes()].as_flattened())
    }
    /// Returns `None` at the end of a container.
    fn next<'a>(tokens: &mut impl Iterator<Item = &'a [u8]>) -> Option<u128> {
        match tokens.find(|token| !matches!(token, [b',' | b':']))? {
            [b']' | b'}'] => None,
            [b'['] => Some(std::iter::from_fn(|| next(tokens)).fold(1, combine)),
            [b'{'] => {
                let members = std::iter::from_fn(|| Some(combine(next(tokens)?, next(tokens)?)));
                Some(combine(2, members.fold(0, u128::wrapping_add)))
            }
            scalar => Some(xxh3_128(scalar)),
        }
    }
    next(&mut tokens).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_string_is_canonical_if_quoting_its_content_reproduces_it() {
        let numeric = (0..0x120).flat_map(|code| [format!("u{code:04x}"), format!("u{code:04X}")]);
        for escape in numeric.chain(r#""\/bfnrt"#.chars().map(String::from)) {
            let token = format!(r#""\\/\{escape}u""#).into_bytes();
            let requoted = quote(&serde_json::from_slice::<String>(&token).unwrap());
            assert_eq!(is_canonical_string(&token), requoted == token, "{escape}");
        }
    }
}

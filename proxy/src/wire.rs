//! Helpers for building and inspecting replies. `kv_wire` parses replies and encodes requests;
//! `kv_data::resp` does the reverse.

use kv_data::resp::{Protocol, Reply};
pub use kv_wire::{Scanner, Value, info_field as field, request};

/// Encodes the reply that `write` produces.
pub fn reply(protocol: Protocol, write: impl FnOnce(&mut Reply<'_>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(&mut Reply::new(&mut bytes, protocol));
    bytes
}

/// An error reply.
pub fn error(text: impl AsRef<[u8]>) -> Vec<u8> {
    reply(Protocol::Resp2, |reply| reply.error(text))
}

/// The message of an error reply.
#[inline]
pub fn error_text(reply: &[u8]) -> Option<&[u8]> {
    reply.strip_prefix(b"-")?.strip_suffix(b"\r\n")
}

/// The number of items of an array reply, and the length of its header.
pub fn array_header(reply: &[u8]) -> Option<(usize, usize)> {
    let mut rest = reply;
    let kv_wire::Token::Array(count) = kv_wire::Token::take(&mut rest).ok()? else { return None };
    Some((count, reply.len() - rest.len()))
}

/// A lower bound on the length of the reply that begins with `start`.
pub fn min_length(start: &[u8]) -> usize {
    let digits = start.strip_prefix(b"$").and_then(|rest| rest.split(|byte| *byte == b'\r').next());
    let declared = digits.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok());
    start.len().max(declared.unwrap_or(0))
}

/// Formats untrusted bytes for a message, truncated to 128 bytes.
pub fn shown(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.get(..128).unwrap_or(bytes)).into_owned()
}

/// Whether this reply to a read could mean that one of its keys is missing.
pub fn may_show_absence(reply: &Value<'_>) -> bool {
    match reply {
        Value::Nil => true,
        Value::Integer(number) => *number <= 0,
        Value::Text(text) => matches!(*text, b"" | b"none"),
        Value::List(items) => items.contains(&Value::Nil) || items.iter().all(may_show_absence),
        Value::Error(_) => false,
    }
}

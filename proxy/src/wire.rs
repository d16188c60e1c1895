//! Short ways to write and to judge replies. `kv_wire` reads replies and writes requests; `kv_data::resp` does the reverse.

use kv_data::resp::{Protocol, Reply};
pub use kv_wire::{Scanner, Value, info_field as field, request};

/// The bytes of the reply that `write` makes.
pub fn reply(protocol: Protocol, write: impl FnOnce(&mut Reply<'_>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(&mut Reply::new(&mut bytes, protocol));
    bytes
}

/// An error reply.
pub fn error(text: impl AsRef<[u8]>) -> Vec<u8> {
    reply(Protocol::Resp2, |reply| reply.error(text))
}

/// The text of a reply that is an error.
#[inline]
pub fn error_text(reply: &[u8]) -> Option<&[u8]> {
    reply.strip_prefix(b"-")?.strip_suffix(b"\r\n")
}

/// Somebody else's bytes for a message: at most 128 of them.
pub fn shown(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.get(..128).unwrap_or(bytes)).into_owned()
}

/// Whether a read could have this reply because one of its keys does not exist.
pub fn may_show_absence(reply: &Value<'_>) -> bool {
    match reply {
        Value::Nil => true,
        Value::Integer(number) => *number <= 0,
        Value::Text(text) => matches!(*text, b"" | b"none"),
        Value::List(items) => items.contains(&Value::Nil) || items.iter().all(may_show_absence),
        Value::Error(_) => false,
    }
}

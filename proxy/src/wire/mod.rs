//! Replies of nodes: where each one ends, and what it says. `kv_data::resp` reads requests and writes replies.

mod frame;
mod value;

pub use frame::{Scanner, header};
use kv_data::resp::{Protocol, Reply};
pub use value::Value;

/// A request with these words.
pub fn request(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    kv_data::resp::encode(&mut bytes, words);
    bytes
}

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

/// The value of a line `name:value` in the text of `INFO`.
pub fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

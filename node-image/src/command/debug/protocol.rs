//! `DEBUG PROTOCOL`: returns a sample of each reply type, for testing clients and scripts.

use crate::command::{CommandError, CommandResult};
use crate::resp::{Protocol, Reply};

/// The sample big number, too large for an integer reply.
const BIG: &[u8] = b"1234567999999999999999999999999999999";

fn boolean(reply: &mut Reply<'_>, truth: bool) {
    match reply.protocol() {
        Protocol::Resp2 => reply.one_or_zero(truth),
        Protocol::Resp3 => reply.raw(if truth { b"#t\r\n" } else { b"#f\r\n" }),
    }
}

/// Replies with the sample for type `name`.
pub(super) fn reply(reply: &mut Reply<'_>, name: &[u8]) -> CommandResult {
    let is_resp3 = reply.protocol() == Protocol::Resp3;
    match name.to_ascii_lowercase().as_slice() {
        b"string" => reply.bulk(b"Hello World"),
        b"integer" => reply.integer(12345),
        b"double" if is_resp3 => reply.digits("3.141"),
        b"double" => reply.bulk(b"3.141"),
        b"bignum" if is_resp3 => reply.raw(&[b"(", BIG, b"\r\n"].concat()),
        b"bignum" => reply.bulk(BIG),
        b"null" => reply.nil(),
        b"array" => {
            reply.array(3);
            (0..3).for_each(|number| reply.integer(number));
        }
        b"set" => {
            reply.set(3);
            (0..3).for_each(|number| reply.integer(number));
        }
        b"map" => {
            reply.map(3);
            for number in 0..3 {
                reply.integer(number);
                boolean(reply, number == 1);
            }
        }
        b"attrib" => {
            if is_resp3 {
                reply.raw(b"|1\r\n");
                reply.field("key-popularity").array(2);
                reply.field("key:123").integer(90);
            }
            reply.bulk(b"Some real reply following the attribute");
        }
        b"push" if is_resp3 => {
            reply.bulk(b"Some real reply following the push reply");
            reply.push(2);
            reply.bulk(b"server-cpu-usage");
            reply.integer(42);
        }
        b"push" => return Err(CommandError::text("ERR RESP2 is not supported by this command")),
        b"verbatim" => reply.verbatim("This is a verbatim\nstring"),
        b"true" => boolean(reply, true),
        b"false" => boolean(reply, false),
        _ => {
            return Err(CommandError::text(
                "ERR Wrong protocol type name. Please use one of the following: \
                 string|integer|double|bignum|null|array|set|map|attrib|push|verbatim|true|false",
            ));
        }
    }
    Ok(())
}

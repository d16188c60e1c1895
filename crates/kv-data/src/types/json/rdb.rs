//! Reads the encoding versions of the module type `ReJSON-RL`.

use std::borrow::Cow;

use kv_value::module_format::ModuleReader;

use super::document::Document;
use super::limits::MAX_DEPTH;
use super::number::Number;
use super::{cbor, text};
use crate::rdb::RdbError;

/// Version 0: a tree of tagged values. The ID is the type name in 6-bit characters, followed by a 10-bit version.
pub(super) const TREE: u64 = 0x45e2_5238_df91_2c00;
/// Version 2: JSON text, optionally followed by two strings that name a search index entry.
pub(super) const TEXT_WITH_INDEX: u64 = TREE | 2;
/// Version 3: JSON text. Both modules read this version, so it is the one that is written.
pub(super) const TEXT: u64 = TREE | 3;
/// Version 4: CBOR.
pub(super) const BINARY: u64 = TREE | 4;

/// The tags of version 0.
mod tag {
    pub const NULL: u64 = 0x01;
    pub const STRING: u64 = 0x02;
    pub const DOUBLE: u64 = 0x04;
    pub const INTEGER: u64 = 0x08;
    pub const BOOLEAN: u64 = 0x10;
    pub const OBJECT: u64 = 0x20;
    pub const ARRAY: u64 = 0x40;
    pub const MEMBER: u64 = 0x80;
}

/// Returns `None` if the document is invalid.
pub(super) fn read(id: u64, source: &mut dyn ModuleReader<RdbError>) -> Result<Option<Document>, RdbError> {
    let json = match id {
        TREE => {
            let mut json = Vec::new();
            read_tree(source, 0, &mut json)?.then_some(json)
        }
        BINARY => cbor::to_json(&source.bytes()?),
        _ => Some(source.bytes()?),
    };
    let Some(json) = json else { return Ok(None) };
    if id == TEXT_WITH_INDEX && source.unsigned()? > 0 {
        source.bytes()?;
        source.bytes()?;
    }
    source.end()?;
    Ok(match text::parse(&json, &|_| Ok(())).map(|value| value.text) {
        Ok(Cow::Borrowed(_)) => Some(Document::from_buffer(json)),
        Ok(Cow::Owned(canonical)) => Some(Document::from_buffer(canonical)),
        Err(_) => None,
    })
}

/// Appends a value of version 0 as JSON text. Returns whether the value is valid.
fn read_tree(
    source: &mut dyn ModuleReader<RdbError>,
    depth: usize,
    out: &mut Vec<u8>,
) -> Result<bool, RdbError> {
    match source.unsigned()? {
        tag::NULL => out.extend_from_slice(b"null"),
        tag::STRING => return read_string(source, out),
        tag::DOUBLE => {
            return Ok(Number::float(source.double()?).map(|number| out.extend(number.text())).is_some());
        }
        tag::INTEGER => out.extend(Number::Integer(source.unsigned()?.cast_signed().into()).text()),
        tag::BOOLEAN => match source.bytes()?.as_slice() {
            b"1" => out.extend_from_slice(b"true"),
            b"0" => out.extend_from_slice(b"false"),
            _ => return Ok(false),
        },
        kind @ (tag::OBJECT | tag::ARRAY) if depth < MAX_DEPTH => {
            let [open, close] = if kind == tag::OBJECT { *b"{}" } else { *b"[]" };
            out.push(open);
            for index in 0..source.unsigned()? {
                out.extend((index > 0).then_some(b','));
                if kind == tag::OBJECT {
                    if source.unsigned()? != tag::MEMBER || !read_string(source, out)? {
                        return Ok(false);
                    }
                    out.push(b':');
                }
                if !read_tree(source, depth + 1, out)? {
                    return Ok(false);
                }
            }
            out.push(close);
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn read_string(source: &mut dyn ModuleReader<RdbError>, out: &mut Vec<u8>) -> Result<bool, RdbError> {
    Ok(str::from_utf8(&source.bytes()?).map(|string| out.extend(text::quote(string))).is_ok())
}

//! Helpers for parsing and building DER, one nesting level at a time.

use pkcs8::der::asn1::AnyRef;
use pkcs8::der::{Decode, Encode, Reader, SliceReader, Tag, Tagged};

/// Parses `bytes` as consecutive DER values.
pub(crate) fn elements(bytes: &[u8]) -> Option<Vec<AnyRef<'_>>> {
    let (mut reader, mut all) = (SliceReader::new(bytes).ok()?, Vec::new());
    while !reader.is_finished() {
        all.push(reader.decode().ok()?);
    }
    Some(all)
}

/// Parses `bytes` as a SEQUENCE and returns its elements.
pub(crate) fn sequence(bytes: &[u8]) -> Option<Vec<AnyRef<'_>>> {
    elements(AnyRef::from_der(bytes).ok().filter(|whole| whole.tag() == Tag::Sequence)?.value())
}

/// Encodes and concatenates `values`.
pub(crate) fn joined(values: &[AnyRef<'_>]) -> Option<Vec<u8>> {
    values.iter().try_fold(Vec::new(), |all, value| Some([all, value.to_der().ok()?].concat()))
}

/// Encodes a value with the given tag and content.
pub(crate) fn tagged(tag: Tag, content: &[u8]) -> Option<Vec<u8>> {
    AnyRef::new(tag, content).ok()?.to_der().ok()
}

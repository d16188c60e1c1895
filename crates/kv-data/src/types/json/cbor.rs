//! Converts CBOR (RFC 8949) with typed arrays (RFC 8746) to JSON text.

use super::limits::MAX_DEPTH;
use super::number::Number;
use super::text::quote;

const UNSIGNED: u8 = 0;
const NEGATIVE: u8 = 1;
const BYTES: u8 = 2;
const STRING: u8 = 3;
const ARRAY: u8 = 4;
const MAP: u8 = 5;
const TAG: u8 = 6;
const SIMPLE: u8 = 7;

/// Returns `None` for malformed input, indefinite lengths and unknown tags. The caller must validate the result,
/// because CBOR allows member names that are not strings.
pub(super) fn to_json(mut input: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    item(&mut input, 0, &mut out)?;
    input.is_empty().then_some(out)
}

fn big_endian<'a>(bytes: impl Iterator<Item = &'a u8>) -> u64 {
    bytes.fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Reads an item's major type, its argument, and the argument's width in bytes.
fn head(input: &mut &[u8]) -> Option<(u8, u64, usize)> {
    let first = *input.split_off_first()?;
    match first & 31 {
        argument @ ..24 => Some((first >> 5, argument.into(), 0)),
        size @ 24..28 => {
            let bytes = input.split_off(..1_usize << (size - 24))?;
            Some((first >> 5, big_endian(bytes.iter()), bytes.len()))
        }
        _ => None,
    }
}

fn item(input: &mut &[u8], depth: usize, out: &mut Vec<u8>) -> Option<()> {
    match head(input)? {
        (UNSIGNED, value, _) => out.extend(Number::Integer(value.into()).text()),
        (NEGATIVE, value, _) => out.extend(Number::integer(-1 - i128::from(value))?.text()),
        (STRING, len, _) => {
            out.extend(quote(str::from_utf8(input.split_off(..usize::try_from(len).ok()?)?).ok()?))
        }
        (kind @ (ARRAY | MAP), len, _) if depth < MAX_DEPTH => {
            let [open, close] = if kind == MAP { *b"{}" } else { *b"[]" };
            out.push(open);
            for index in 0..len {
                out.extend((index > 0).then_some(b','));
                if kind == MAP {
                    item(input, depth + 1, out)?;
                    out.push(b':');
                }
                item(input, depth + 1, out)?;
            }
            out.push(close);
        }
        (TAG, tag @ (64..=75 | 77..=82 | 84..=86), _) => typed_array(tag, input, out)?,
        (SIMPLE, 20, 0) => out.extend_from_slice(b"false"),
        (SIMPLE, 21, 0) => out.extend_from_slice(b"true"),
        (SIMPLE, 22, 0) => out.extend_from_slice(b"null"),
        (SIMPLE, bits, width) => out.extend(float(bits, width)?.text()),
        _ => return None,
    }
    Some(())
}

fn typed_array(tag: u64, input: &mut &[u8], out: &mut Vec<u8>) -> Option<()> {
    let (is_float, is_signed, is_little_endian) = (tag & 16 != 0, tag & 8 != 0, tag & 4 != 0);
    let width = 1_usize << ((tag & 3) + u64::from(is_float));
    let (BYTES, len, _) = head(input)? else { return None };
    let data = input.split_off(..usize::try_from(len).ok().filter(|len| len.is_multiple_of(width))?)?;
    out.push(b'[');
    for (index, bytes) in data.chunks(width).enumerate() {
        let bits = if is_little_endian { big_endian(bytes.iter().rev()) } else { big_endian(bytes.iter()) };
        let unused = 64 - 8 * width;
        let number = match (is_float, is_signed) {
            (true, _) => float(bits, width)?,
            (_, true) => Number::Integer(((bits << unused).cast_signed() >> unused).into()),
            _ => Number::Integer(bits.into()),
        };
        out.extend((index > 0).then_some(b','));
        out.extend(number.text());
    }
    out.push(b']');
    Some(())
}

/// Decodes a finite IEEE 754 number of `width` bytes without rounding.
fn float(bits: u64, width: usize) -> Option<Number> {
    Number::float(match width {
        2 => {
            let (exponent, fraction) = ((bits >> 10) & 31, bits & 1023);
            let multiple = match exponent {
                0 => fraction,
                31 => return None,
                _ => (1024 + fraction) << (exponent - 1),
            };
            let magnitude = multiple as f64 / f64::from(1 << 24);
            if bits >> 15 == 0 { magnitude } else { -magnitude }
        }
        4 => f32::from_bits(bits as u32).into(),
        8 => f64::from_bits(bits),
        _ => return None,
    })
}

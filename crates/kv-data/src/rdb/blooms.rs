//! The snapshot format of Bloom filters. A filter is stored as a valkey-bloom module value: a sequence of type-tagged items.
//!
//! ```text
//! layers | expansion | error rate | tightening | seed is random | (header and bits | capacity)... | items in last layer | end
//! ```
//!
//! Filters imported from RedisBloom keep that module's format ([`redis_blooms`]).

use std::io::BufRead;
use std::sync::Arc;

use super::source::Source;
use super::writer::push_length;
use super::{RdbError, redis_blooms};
use crate::value::Bloom;
use crate::value::bloom::{Layer, Plan, Scheme};

/// The module type ID: `bloomfltr` as nine 6-bit characters, followed by version 1 in 10 bits.
pub(super) const ID: u64 = 0x6e5a_2899_f96d_ac01;

/// Type tags for the items in a module value.
pub(super) const END: u8 = 0;
pub(super) const UNSIGNED: u8 = 2;
pub(super) const DOUBLE: u8 = 4;
pub(super) const STRING: u8 = 5;

/// Size of a layer header: the version, an 8-byte length, a 4-byte probe count and the seed.
const HEAD: usize = 1 + 8 + 4 + 32;
const HEAD_VERSION: u8 = 1;

/// Returns the module type ID under which a filter is written.
pub(super) fn id_of(bloom: &Bloom) -> u64 {
    match bloom.plan().scheme {
        Scheme::Valkey => ID,
        Scheme::Redis => redis_blooms::ID,
    }
}

pub(super) fn push_double(out: &mut Vec<u8>, number: f64) {
    out.push(DOUBLE);
    out.extend_from_slice(&number.to_le_bytes());
}

/// Consumes `N` bytes from the front of `rest`.
pub(super) fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}

pub(super) fn push_unsigned(out: &mut Vec<u8>, number: u64) {
    out.push(UNSIGNED);
    push_length(out, usize::try_from(number).unwrap_or(usize::MAX));
}

/// Serializes a filter, excluding the module type ID, as a list of blocks. The bit array blocks are shared
/// with the filter.
#[must_use]
pub fn bloom_blocks(bloom: &Bloom) -> Vec<Arc<Vec<u8>>> {
    if bloom.plan().scheme == Scheme::Redis {
        return redis_blooms::blocks(bloom);
    }
    let (plan, mut blocks, mut out) = (bloom.plan(), Vec::new(), Vec::new());
    push_unsigned(&mut out, bloom.layers().len() as u64);
    push_unsigned(&mut out, plan.expansion.into());
    push_double(&mut out, plan.error_rate);
    push_double(&mut out, plan.tightening);
    push_unsigned(&mut out, 1);
    for layer in bloom.layers() {
        out.push(STRING);
        push_length(&mut out, HEAD + layer.bytes());
        out.push(HEAD_VERSION);
        out.extend_from_slice(&(layer.bytes() as u64).to_le_bytes());
        out.extend_from_slice(&layer.probes().to_le_bytes());
        out.extend_from_slice(&plan.seed);
        blocks.push(Arc::new(std::mem::take(&mut out)));
        blocks.extend_from_slice(layer.blocks());
        push_unsigned(&mut out, layer.capacity());
    }
    push_unsigned(&mut out, bloom.in_last());
    out.push(END);
    blocks.push(Arc::new(out));
    blocks
}

/// Reads an item's type tag, and fails unless it is `wanted`.
pub(super) fn expect<R: BufRead>(source: &mut Source<R>, wanted: u8) -> Result<&mut Source<R>, RdbError> {
    if source.length()? == u64::from(wanted) {
        Ok(source)
    } else {
        Err(source.corrupt("a Bloom filter item has an unexpected type"))
    }
}

/// Reads the filter that follows the module type ID. Returns `None` if it is invalid.
pub(super) fn bloom<R: BufRead>(
    source: &mut Source<R>,
    text: &mut Vec<u8>,
) -> Result<Option<Bloom>, RdbError> {
    let count = expect(source, UNSIGNED)?.length()?;
    let Ok(expansion) = u32::try_from(expect(source, UNSIGNED)?.length()?) else { return Ok(None) };
    let error_rate = f64::from_le_bytes(expect(source, DOUBLE)?.array()?);
    let tightening = f64::from_le_bytes(expect(source, DOUBLE)?.array()?);
    expect(source, UNSIGNED)?.length()?;
    let (mut plan, mut layers) = (None, Vec::new());
    for _ in 0..count {
        expect(source, STRING)?.string(text)?;
        let capacity = expect(source, UNSIGNED)?.length()?;
        let Some((seed, layer)) = layer(text, capacity) else { return Ok(None) };
        if plan
            .get_or_insert(Plan { capacity, error_rate, expansion, tightening, seed, scheme: Scheme::Valkey })
            .seed
            != seed
        {
            return Ok(None);
        }
        layers.push(layer);
    }
    let in_last = expect(source, UNSIGNED)?.length()?;
    expect(source, END)?;
    Ok(plan.and_then(|plan| Bloom::of(plan, layers, in_last)))
}

/// Decodes a seed and a layer from a string item.
fn layer(text: &[u8], capacity: u64) -> Option<([u8; 32], Layer)> {
    let (bytes, rest) = text.strip_prefix(&[HEAD_VERSION])?.split_first_chunk()?;
    let (probes, rest) = rest.split_first_chunk()?;
    let (seed, bits) = rest.split_first_chunk()?;
    let layer = Layer::of(bits, u32::from_le_bytes(*probes), capacity)?;
    (u64::from_le_bytes(*bytes) == bits.len() as u64).then_some((*seed, layer))
}

/// Decodes a filter in the `BF.LOAD` format, which valkey-bloom writes to the AOF. Returns `None` if it
/// is invalid. Numbers are little-endian.
///
/// ```text
/// version | expansion | error rate | tightening | seed is random | layers | (length | header and bits | items | capacity)...
/// ```
pub(crate) fn decode_bloom(bytes: &[u8]) -> Option<Bloom> {
    const VERSION: u8 = 1;
    let rest = &mut bytes.strip_prefix(&[VERSION])?;
    let expansion = u32::from_le_bytes(take(rest)?);
    let (error_rate, tightening) = (f64::from_le_bytes(take(rest)?), f64::from_le_bytes(take(rest)?));
    take::<1>(rest)?;
    let (mut plan, mut layers, mut in_last) = (None, Vec::new(), 0);
    for _ in 0..u64::from_le_bytes(take(rest)?) {
        let len = usize::try_from(u64::from_le_bytes(take(rest)?)).ok()?;
        let text = rest.split_off(..len)?;
        in_last = u64::from_le_bytes(take(rest)?);
        let capacity = u64::from_le_bytes(take(rest)?);
        let (seed, layer) = layer(text, capacity)?;
        if plan
            .get_or_insert(Plan { capacity, error_rate, expansion, tightening, seed, scheme: Scheme::Valkey })
            .seed
            != seed
        {
            return None;
        }
        layers.push(layer);
    }
    Bloom::of(plan?, layers, in_last).filter(|_| rest.is_empty())
}

//! The valkey-bloom formats for Bloom filters. In a snapshot, a filter consists of these items:
//!
//! ```text
//! layers | expansion | error rate | tightening | seed is random | (header and bits | capacity)... | items in last layer | end
//! ```
//!
//! Filters imported from RedisBloom keep that module's format ([`super::redis_format`]).

use std::sync::Arc;

use super::{Bloom, Layer, Plan, Scheme};
use crate::module_format::{ModuleReader, ModuleWriter};

/// The module type ID: `bloomfltr` as nine 6-bit characters, followed by version 1 in 10 bits.
pub const ID: u64 = 0x6e5a_2899_f96d_ac01;

/// A layer header consists of this version, an 8-byte length, a 4-byte probe count and the seed.
const HEAD_VERSION: u8 = 1;
const HEAD_BYTES: usize = 1 + 8 + 4 + 32;

/// Consumes `N` bytes from the front of `rest`.
pub(super) fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}

/// Serializes a filter, excluding the module type ID, as a list of blocks. The bit array blocks are shared
/// with the filter.
pub(super) fn blocks(bloom: &Bloom) -> Vec<Arc<Vec<u8>>> {
    let (plan, mut out) = (bloom.plan(), ModuleWriter::default());
    out.unsigned(bloom.layers().len() as u64);
    out.unsigned(plan.expansion.into());
    out.double(plan.error_rate);
    out.double(plan.tightening);
    out.unsigned(1);
    for layer in bloom.layers() {
        let (len, probes) = ((layer.bytes() as u64).to_le_bytes(), layer.probes().to_le_bytes());
        out.bytes(&[&[HEAD_VERSION][..], &len, &probes, &plan.seed].concat(), layer.blocks());
        out.unsigned(layer.capacity());
    }
    out.unsigned(bloom.in_last());
    out.end()
}

/// Reads the filter that follows the module type ID. Returns `None` if it is invalid.
pub fn read<E>(source: &mut dyn ModuleReader<E>) -> Result<Option<Bloom>, E> {
    let count = source.unsigned()?;
    let Ok(expansion) = u32::try_from(source.unsigned()?) else { return Ok(None) };
    let error_rate = source.double()?;
    let tightening = source.double()?;
    source.unsigned()?;
    let (mut plan, mut layers) = (None, Vec::new());
    for _ in 0..count {
        let (text, omitted) = source.bulk_data(HEAD_BYTES)?;
        let capacity = source.unsigned()?;
        let Some((seed, layer)) = layer(text, omitted, capacity) else { return Ok(None) };
        if plan
            .get_or_insert(Plan { capacity, error_rate, expansion, tightening, seed, scheme: Scheme::Valkey })
            .seed
            != seed
        {
            return Ok(None);
        }
        layers.push(layer);
    }
    let in_last = source.unsigned()?;
    source.end()?;
    Ok(plan.and_then(|plan| Bloom::of(plan, layers, in_last)))
}

/// Decodes a seed and a layer from a string item.
fn layer(mut text: Vec<u8>, omitted: usize, capacity: u64) -> Option<([u8; 32], Layer)> {
    let (bytes, rest) = text.strip_prefix(&[HEAD_VERSION])?.split_first_chunk()?;
    let (probes, rest) = rest.split_first_chunk()?;
    let (seed, _) = rest.split_first_chunk()?;
    let (bytes, probes, seed) = (u64::from_le_bytes(*bytes), u32::from_le_bytes(*probes), *seed);
    text.drain(..HEAD_BYTES);
    let layer = Layer::loaded(text, omitted, probes, capacity)?;
    (bytes == layer.bytes() as u64).then_some((seed, layer))
}

/// Decodes a filter in the `BF.LOAD` format, which valkey-bloom writes to the AOF. Returns `None` if it
/// is invalid. Numbers are little-endian.
///
/// ```text
/// version | expansion | error rate | tightening | seed is random | layers | (length | header and bits | items | capacity)...
/// ```
pub fn decode_bloom(bytes: &[u8]) -> Option<Bloom> {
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
        let (seed, layer) = layer(text.to_vec(), 0, capacity)?;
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

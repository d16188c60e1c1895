//! The RedisBloom formats for Bloom filters: the snapshot format, and the header that `BF.SCANDUMP` returns before the bits.
//!
//! ```text
//! snapshot: items | layers | options | expansion | (capacity | error rate | probes | bits per item | bits | 0 | bytes | items)... | end
//! header:   items | layers | options | expansion | (bytes | bits | items | error rate | bits per item | probes | capacity | 0)...
//! ```
//!
//! For a valkey-bloom filter, the header is followed by the tightening ratio and the seed. RedisBloom rejects such a header.

use std::sync::Arc;

use super::valkey_format::take;
use super::{Bloom, Layer, Plan, Scheme, bits_per_item};
use crate::module_format::{ModuleReader, ModuleWriter};

/// The module type ID: `MBbloom--` as nine 6-bit characters, followed by version 4 in 10 bits.
pub const ID: u64 = 0x3016_e5a2_89be_f804;

/// The option flags set on every filter since RedisBloom 2.2: arbitrary layer sizes and 64-bit hashes.
const USUAL: u32 = 1 | 4;
/// The option flag for a non-scaling filter.
const FIXED: u32 = 8;

/// Returns a filter's option flags and expansion. A non-scaling filter reports the default expansion.
fn growth(plan: &Plan) -> [u32; 2] {
    if plan.expansion == 0 { [USUAL | FIXED, Plan::default().expansion] } else { [USUAL, plan.expansion] }
}

/// Derives a filter's parameters from its first layer. Returns `None` if the option flags are unsupported.
fn plan_of([options, expansion]: [u32; 2], capacity: u64, error_rate: f64) -> Option<Plan> {
    let expansion = if options & FIXED == 0 { expansion } else { 0 };
    let plan = Plan { capacity, error_rate, expansion, scheme: Scheme::Redis, ..Plan::default() };
    (options & !FIXED == USUAL).then_some(plan)
}

/// Iterates over the layers with their error rates and item counts.
fn arrays(bloom: &Bloom) -> impl Iterator<Item = (&Layer, f64, u64)> {
    bloom.layers().iter().enumerate().map(|(index, layer)| {
        let items = if index + 1 == bloom.layers().len() { bloom.in_last() } else { layer.capacity() };
        (layer, bloom.plan().error_rate_of(index), items)
    })
}

/// Serializes a filter for a snapshot, excluding the module type ID, as a list of blocks.
pub(super) fn blocks(bloom: &Bloom) -> Vec<Arc<Vec<u8>>> {
    let mut out = ModuleWriter::default();
    let [options, expansion] = growth(bloom.plan()).map(u64::from);
    for number in [bloom.items(), bloom.layers().len() as u64, options, expansion] {
        out.unsigned(number);
    }
    for (layer, error_rate, items) in arrays(bloom) {
        out.unsigned(layer.capacity());
        out.double(error_rate);
        out.unsigned(layer.probes().into());
        out.double(bits_per_item(error_rate));
        out.unsigned(layer.bytes() as u64 * 8);
        out.unsigned(0);
        out.bytes(&[], layer.blocks());
        out.unsigned(items);
    }
    out.end()
}

/// Reads the filter that follows the module type ID. Returns `None` if it is invalid or predates RedisBloom
/// 2.2.
pub fn read<E>(source: &mut dyn ModuleReader<E>) -> Result<Option<Bloom>, E> {
    let (_, count) = (source.unsigned()?, source.unsigned()?);
    let (Ok(options), Ok(expansion)) = (source.unsigned()?.try_into(), source.unsigned()?.try_into()) else {
        return Ok(None);
    };
    let (mut plan, mut layers, mut in_last) = (None, Vec::new(), 0);
    for _ in 0..count {
        let (capacity, error_rate, probes) = (source.unsigned()?, source.double()?, source.unsigned()?);
        let (_, bits, power) = (source.double()?, source.unsigned()?, source.unsigned()?);
        let (text, omitted) = source.bulk_data(0)?;
        in_last = source.unsigned()?;
        plan.get_or_insert(plan_of([options, expansion], capacity, error_rate));
        let probes =
            u32::try_from(probes).ok().filter(|_| bits == (text.len() + omitted) as u64 * 8 && power == 0);
        let Some(layer) = probes.and_then(|probes| Layer::loaded(text, omitted, probes, capacity)) else {
            return Ok(None);
        };
        layers.push(layer);
    }
    source.end()?;
    Ok(plan.flatten().and_then(|plan| Bloom::of(plan, layers, in_last)))
}

/// Serializes a filter's metadata, without its bits, in the format that `BF.LOADCHUNK` accepts.
#[must_use]
pub fn bloom_header(bloom: &Bloom) -> Vec<u8> {
    let (plan, mut out) = (bloom.plan(), bloom.items().to_le_bytes().to_vec());
    out.extend((bloom.layers().len() as u32).to_le_bytes());
    out.extend(growth(plan).into_iter().flat_map(u32::to_le_bytes));
    for (layer, error_rate, items) in arrays(bloom) {
        let bytes = layer.bytes() as u64;
        out.extend([bytes, bytes * 8, items].into_iter().flat_map(u64::to_le_bytes));
        out.extend([error_rate, bits_per_item(error_rate)].into_iter().flat_map(f64::to_le_bytes));
        out.extend(layer.probes().to_le_bytes());
        out.extend(layer.capacity().to_le_bytes());
        out.push(0);
    }
    if plan.scheme == Scheme::Valkey {
        out.extend(plan.tightening.to_le_bytes());
        out.extend(plan.seed);
    }
    out
}

/// The filter that a header describes, with no bit set. `None` if the header is not valid, or if the bits would take
/// more than `max` bytes.
pub fn bloom_of_header(mut header: &[u8], mut max: usize) -> Option<Bloom> {
    let rest = &mut header;
    let large = |rest: &mut &[u8]| take(rest).map(u64::from_le_bytes);
    let small = |rest: &mut &[u8]| take(rest).map(u32::from_le_bytes);
    let double = |rest: &mut &[u8]| take(rest).map(f64::from_le_bytes);
    let (_, count, growth) = (large(rest)?, small(rest)?, [small(rest)?, small(rest)?]);
    let (mut plan, mut layers, mut in_last) = (None, Vec::new(), 0);
    for _ in 0..count {
        let (bytes, bits) = (large(rest)?, large(rest)?);
        in_last = large(rest)?;
        let (error_rate, _, probes, capacity) = (double(rest)?, double(rest)?, small(rest)?, large(rest)?);
        let is_plain = take::<1>(rest)? == [0] && bytes.checked_mul(8) == Some(bits);
        let bytes = usize::try_from(bytes).ok().filter(|_| is_plain)?;
        max = max.checked_sub(bytes)?;
        plan.get_or_insert(plan_of(growth, capacity, error_rate)?);
        layers.push(Layer::empty(bytes, probes, capacity)?);
    }
    let mut plan = plan?;
    if !rest.is_empty() {
        plan = Plan { scheme: Scheme::Valkey, tightening: double(rest)?, seed: take(rest)?, ..plan };
    }
    Bloom::of(plan, layers, in_last).filter(|_| rest.is_empty())
}

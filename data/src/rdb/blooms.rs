//! Bloom filters in a snapshot. They are values of the module valkey-bloom: a row of items, each behind its type.
//!
//! ```text
//! arrays | expansion | error rate | tightening | seed is random | (head and bits | capacity)... | items of the last | end
//! ```

use std::io::BufRead;
use std::sync::Arc;

use super::RdbError;
use super::source::Source;
use super::writer::push_length;
use crate::keyspace::value::Bloom;
use crate::keyspace::value::bloom::{Layer, Plan};

/// The id of the module's type: `bloomfltr` in nine characters of six bits, and the version 1 in ten bits.
pub(super) const ID: u64 = 0x6e5a_2899_f96d_ac01;

/// The types of a module's items.
const END: u8 = 0;
const UNSIGNED: u8 = 2;
const DOUBLE: u8 = 4;
const STRING: u8 = 5;

/// The head of an array: its version, the number of bytes in 8 bytes, of probes in 4, and the seed.
const HEAD: usize = 1 + 8 + 4 + 32;
const HEAD_VERSION: u8 = 1;

fn push_unsigned(out: &mut Vec<u8>, number: u64) {
    out.push(UNSIGNED);
    push_length(out, usize::try_from(number).unwrap_or(usize::MAX));
}

/// The bytes of a filter behind the id, in blocks. Those with bits are shared with the filter.
#[must_use]
pub fn bloom_blocks(bloom: &Bloom) -> Vec<Arc<Vec<u8>>> {
    let (plan, mut blocks, mut out) = (bloom.plan(), Vec::new(), Vec::new());
    push_unsigned(&mut out, bloom.layers().len() as u64);
    push_unsigned(&mut out, plan.expansion.into());
    for rate in [plan.error_rate, plan.tightening] {
        out.push(DOUBLE);
        out.extend_from_slice(&rate.to_le_bytes());
    }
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

/// Reads the type of an item, which must be `wanted`.
fn expect<R: BufRead>(source: &mut Source<R>, wanted: u8) -> Result<&mut Source<R>, RdbError> {
    if source.length()? == u64::from(wanted) {
        Ok(source)
    } else {
        Err(source.corrupt("an item of a Bloom filter has another type than it must"))
    }
}

/// Reads a filter behind the id. Returns `None` if it is not valid.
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
        if plan.get_or_insert(Plan { capacity, error_rate, expansion, tightening, seed }).seed != seed {
            return Ok(None);
        }
        layers.push(layer);
    }
    let in_last = expect(source, UNSIGNED)?.length()?;
    expect(source, END)?;
    Ok(plan.and_then(|plan| Bloom::of(plan, layers, in_last)))
}

/// The seed and the array that a string holds.
fn layer(text: &[u8], capacity: u64) -> Option<([u8; 32], Layer)> {
    let (bytes, rest) = text.strip_prefix(&[HEAD_VERSION])?.split_first_chunk()?;
    let (probes, rest) = rest.split_first_chunk()?;
    let (seed, bits) = rest.split_first_chunk()?;
    let layer = Layer::of(bits, u32::from_le_bytes(*probes), capacity)?;
    (u64::from_le_bytes(*bytes) == bits.len() as u64).then_some((*seed, layer))
}

//! Prepares the pieces of a snapshot for writing: compresses strings, and computes the checksum.

use kv_value::module_format::push_length;

use super::CRC;
use super::lzf::Compressor;
use super::source::{COMPRESSED, split_plain};
use super::writer::Piece;

/// How snapshots are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Format {
    /// Compress strings if that makes them shorter (`rdbcompression`).
    pub compress: bool,
    /// End with a checksum (`rdbchecksum`).
    pub checksum: bool,
}

impl Default for Format {
    fn default() -> Self {
        Self { compress: true, checksum: true }
    }
}

/// Turns the pieces of a snapshot, in order, into the bytes of its file.
pub struct Finisher {
    compressor: Option<Compressor>,
    crc: Option<Box<crc_fast::Digest>>,
}

impl std::fmt::Debug for Finisher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (compress, checksum) = (self.compressor.is_some(), self.crc.is_some());
        f.debug_struct("Finisher").field("compress", &compress).field("checksum", &checksum).finish()
    }
}

impl Finisher {
    /// Prepares for a new snapshot.
    #[must_use]
    pub fn new(format: Format) -> Self {
        Self {
            compressor: format.compress.then(Compressor::default),
            crc: format.checksum.then(|| Box::new(crc_fast::Digest::new(CRC))),
        }
    }

    /// Returns the final bytes of the next piece. If `fast` is set, compression is skipped.
    pub fn finish(&mut self, piece: Piece, fast: bool) -> Vec<u8> {
        let bytes = match &mut self.compressor {
            Some(compressor) if !fast && !piece.strings.is_empty() => compress(compressor, &piece),
            _ => piece.bytes,
        };
        if let Some(crc) = &mut self.crc {
            crc.update(&bytes);
        }
        bytes
    }

    /// Returns the file's trailer: the checksum, or zeros if checksums are disabled.
    #[must_use]
    pub fn end(self) -> [u8; 8] {
        self.crc.map_or(0, |crc| crc_fast::Digest::finalize(&crc)).to_le_bytes()
    }
}

fn compress(compressor: &mut Compressor, piece: &Piece) -> Vec<u8> {
    let mut out = Vec::with_capacity(piece.bytes.len());
    let mut packed = Vec::new();
    let mut done = 0;
    for &at in &piece.strings {
        let Some((text, rest)) = piece.bytes.get(at..).and_then(split_plain) else { continue };
        packed.clear();
        if !compressor.compress(text, &mut packed) {
            continue;
        }
        out.extend_from_slice(piece.bytes.get(done..at).unwrap_or_default());
        out.push(COMPRESSED);
        push_length(&mut out, packed.len());
        push_length(&mut out, text.len());
        out.extend_from_slice(&packed);
        done = piece.bytes.len() - rest.len();
    }
    out.extend_from_slice(piece.bytes.get(done..).unwrap_or_default());
    out
}

//! The cluster-wide `SCAN` cursor. It encodes all state, so any proxy can continue a scan.

const SHARD_BITS: u32 = 10;
const MAP_BITS: u32 = 12;
/// The whole cursor must fit in a signed 64-bit integer, which some clients parse it into.
const INNER_BITS: u32 = 63 - MAP_BITS - SHARD_BITS;

/// A position in a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// The index of the shard.
    pub shard: usize,
    /// The cursor of the shard's master.
    pub inner: u64,
    /// The low bits of the slot map identifier at the start of the scan.
    map: u64,
}

impl Cursor {
    /// Decodes a client's cursor. If masters or slots have changed, the scan restarts, because it may return
    /// duplicates but must not miss keys.
    pub fn read(number: u64, map: u64, shards: usize) -> Self {
        let (map, shard) = (map % (1 << MAP_BITS), (number % (1 << SHARD_BITS)) as usize);
        if (number >> SHARD_BITS) % (1 << MAP_BITS) != map || shard >= shards {
            return Self { shard: 0, inner: 0, map };
        }
        Self { shard, inner: number >> (SHARD_BITS + MAP_BITS), map }
    }

    /// Encodes the client's next cursor after the master returned `inner`. Returns `None` if it does not fit.
    pub fn after(self, inner: u64, shards: usize) -> Option<u64> {
        let shard = self.shard + usize::from(inner == 0);
        if shard >= shards {
            return Some(0);
        }
        let fits = inner < 1 << INNER_BITS && shard < 1 << SHARD_BITS;
        fits.then_some((inner << MAP_BITS | self.map) << SHARD_BITS | shard as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_visits_each_shard_and_begins_again_under_another_map() {
        for map in [0, 77, u64::MAX] {
            let (mut number, mut visited) = (0, Vec::new());
            for inner in [5, 0, 0, 1 << 40, 0] {
                let cursor = Cursor::read(number, map, 3);
                visited.push((cursor.shard, cursor.inner));
                assert_eq!(Cursor::read(number, map ^ 1, 3), Cursor::read(0, map ^ 1, 3));
                number = cursor.after(inner, 3).unwrap();
            }
            assert_eq!((number, visited), (0, vec![(0, 0), (0, 5), (1, 0), (2, 0), (2, 1 << 40)]));
        }
    }
}

//! The cursor of `SCAN` over all shards. The number holds all state, so any proxy can go on with a scan.

const SHARD_BITS: u32 = 10;
const MAP_BITS: u32 = 12;
/// The whole cursor fits the signed 64 bits that some clients read it into.
const INNER_BITS: u32 = 63 - MAP_BITS - SHARD_BITS;

/// A place in a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// The index of the shard.
    pub shard: usize,
    /// The cursor of the shard's master.
    pub inner: u64,
    /// Some bits of the map under which the scan has begun.
    map: u64,
}

impl Cursor {
    /// The place that a client's number stands for. If masters or slots have changed meanwhile, the scan begins again: it may
    /// show a key twice, but must miss none.
    pub fn read(number: u64, map: u64, shards: usize) -> Self {
        let (map, shard) = (map % (1 << MAP_BITS), (number % (1 << SHARD_BITS)) as usize);
        if (number >> SHARD_BITS) % (1 << MAP_BITS) != map || shard >= shards {
            return Self { shard: 0, inner: 0, map };
        }
        Self { shard, inner: number >> (SHARD_BITS + MAP_BITS), map }
    }

    /// The number for the client, after the master has answered with the cursor `inner`. `None` if that does not fit.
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

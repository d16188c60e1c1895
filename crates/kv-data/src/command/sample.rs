//! Random sampling for HRANDFIELD, SRANDMEMBER and ZRANDMEMBER.

use std::collections::HashSet;

use super::data::negatable;
use super::{Args, CommandError};
use crate::resp::{Reply, Shortfall};

/// Maximum number of elements for a negative count, whose reply is not bounded by the size of the collection.
const REPEATS_MAX: i64 = 1 << 24;

/// Parses the count at `index`. A positive count requests distinct elements; a negative count allows repeats.
pub(super) fn count(args: Args<'_>, index: usize) -> Result<i64, CommandError> {
    let count = negatable(args, index)?;
    if count < -REPEATS_MAX {
        return Err(CommandError::text("ERR value is out of range"));
    }
    Ok(count)
}

/// Parses `count [option]` after the key. With the option, the reply has two items per element.
pub(super) fn count_with(args: Args<'_>, option: &str) -> Result<(i64, bool), CommandError> {
    match (count(args, 2)?, args.len() > 3) {
        (_, true) if args.len() > 4 || !args.is(3, option) => Err(CommandError::Syntax),
        (count, true) if count > i64::MAX / 2 => Err(CommandError::text("ERR value is out of range")),
        requested => Ok(requested),
    }
}

/// Checks that there is enough memory to pick `count` of `len` elements, each represented by a `T`.
pub(super) fn ensure<T>(reply: &Reply<'_>, len: usize, count: i64) -> Result<(), Shortfall> {
    let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    let picked = if count < 0 && len > 0 { wanted } else { wanted.min(len) };
    // A large sample is taken from a list of all elements. Both lists may be copied as they grow.
    let listed = len.min(picked * 8);
    reply.ensure(picked * size_of::<usize>() + 2 * (picked + listed) * size_of::<T>())
}

/// Picks `count` random indices below `len`. A negative count allows repeats.
pub(super) fn pick(random: &mut fastrand::Rng, len: usize, count: i64) -> Vec<usize> {
    let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    if len == 0 {
        Vec::new()
    } else if count < 0 {
        (0..wanted).map(|_| random.usize(..len)).collect()
    } else if wanted >= len {
        (0..len).collect()
    } else {
        distinct(random, len, wanted)
    }
}

/// Picks `wanted` distinct indices below `len`, uniformly at random (Floyd's algorithm).
fn distinct(random: &mut fastrand::Rng, len: usize, wanted: usize) -> Vec<usize> {
    let mut chosen = HashSet::with_capacity(wanted);
    for top in len - wanted..len {
        let position = random.usize(..=top);
        if !chosen.insert(position) {
            chosen.insert(top);
        }
    }
    chosen.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_as_asked_for() {
        let mut random = fastrand::Rng::with_seed(1);
        for (len, count, expected) in
            [(10, 3, 3), (10, 10, 10), (10, 99, 10), (10, -30, 30), (0, 5, 0), (0, -5, 0)]
        {
            let picked = pick(&mut random, len, count);
            assert_eq!(picked.len(), expected);
            assert!(picked.iter().all(|position| *position < len));
            if count > 0 {
                assert_eq!(picked.iter().collect::<HashSet<_>>().len(), expected);
            }
        }
    }
}

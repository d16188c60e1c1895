//! Random choices of HRANDFIELD, SRANDMEMBER and ZRANDMEMBER.

use std::collections::HashSet;

use super::data::negatable;
use super::{Args, CommandError};

/// The most elements that a negative count may ask for. The size of the value does not limit such a reply.
const REPEATS_MAX: i64 = 1 << 24;

/// The count at `index`. A positive count asks for different elements, a negative one for elements that may repeat.
pub(super) fn count(args: Args<'_>, index: usize) -> Result<i64, CommandError> {
    let count = negatable(args, index)?;
    if count < -REPEATS_MAX {
        return Err(CommandError::text("ERR value is out of range"));
    }
    Ok(count)
}

/// Reads `count [option]` after the key. With the option each element takes two places in the reply.
pub(super) fn count_with(args: Args<'_>, option: &str) -> Result<(i64, bool), CommandError> {
    match (count(args, 2)?, args.len() > 3) {
        (_, true) if args.len() > 4 || !args.is(3, option) => Err(CommandError::Syntax),
        (count, true) if count > i64::MAX / 2 => Err(CommandError::text("ERR value is out of range")),
        asked => Ok(asked),
    }
}

/// Random positions below `len`, in the number and kind that `count` asks for.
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

/// `wanted` different positions below `len`. Each choice has the same probability (Floyd's algorithm).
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

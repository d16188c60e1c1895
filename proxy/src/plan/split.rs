//! Splits a cross-slot request, because a cluster node accepts keys from only one slot per command.

use foldhash::{HashMap, HashSet};
use kv_data::command::Args;
use kv_types::key_groups::KeyGroups;
use kv_types::slot::Slot;

use super::{Combine, Merge, Split};

/// A request for one slot.
#[derive(Debug, PartialEq, Eq)]
pub struct SlotRequest<'a> {
    pub slot: Slot,
    pub words: Vec<&'a [u8]>,
    pub keys: Vec<&'a [u8]>,
}

/// Splits a request whose keys are at the indices `places`, and returns how to merge the replies. Returns
/// `None` if the request is malformed.
pub fn split<'a>(
    how: Split,
    args: Args<'a>,
    places: &[usize],
    groups: &KeyGroups,
) -> Option<(Vec<SlotRequest<'a>>, Merge)> {
    let single =
        |words: Vec<&'a [u8]>, key: &'a [u8]| SlotRequest { slot: groups.slot(key), words, keys: vec![key] };
    let keys = places.iter().map(|place| args.at(*place));
    Some(match how {
        Split::Values => {
            let (mut parts, origins) = by_slot(args, places, 1, groups)?;
            let shared = args.from(places.last()? + 1);
            parts.iter_mut().for_each(|part| part.words.extend(shared));
            (parts, Merge::Values(origins))
        }
        Split::Count => (by_slot(args, places, 1, groups)?.0, Merge::Combine(Combine::Sum)),
        Split::Pairs => (by_slot(args, places, 2, groups)?.0, Merge::Combine(Combine::First)),
        Split::Triples => (by_slot(args, places, 3, groups)?.0, Merge::Combine(Combine::First)),
        Split::Streams => {
            let first = *places.first()?;
            let options = args.all().get(..first).filter(|_| first + 2 * places.len() == args.len())?;
            let part = |place: &usize| {
                let key = args.at(*place);
                single([options, &[key, args.at(place + places.len())]].concat(), key)
            };
            (places.iter().map(part).collect(), Merge::Combine(Combine::Concat))
        }
        Split::Compute => {
            let mut seen = HashSet::default();
            let keys: Vec<_> = keys.filter(|key| seen.insert(*key)).collect();
            let owned = |words: &[&[u8]]| words.iter().map(|word| word.to_vec()).collect();
            let merge = Merge::Compute { words: owned(args.all()), keys: owned(&keys) };
            // Send the original command as an ACL check: a node checks permissions before it rejects cross-slot keys.
            let whole = single(args.all().to_vec(), keys.first()?);
            let dumps = keys.into_iter().map(|key| single(vec![b"DUMP", key], key));
            (std::iter::once(whole).chain(dumps).collect(), merge)
        }
    })
}

/// Returns one part per slot, and the part index of each key. `width` is the number of arguments per key,
/// including the key.
fn by_slot<'a>(
    args: Args<'a>,
    places: &[usize],
    width: usize,
    groups: &KeyGroups,
) -> Option<(Vec<SlotRequest<'a>>, Vec<usize>)> {
    let (mut parts, mut origins) = (Vec::<SlotRequest<'a>>::new(), Vec::with_capacity(places.len()));
    let mut index_of = HashMap::default();
    for &place in places {
        let slot = groups.slot(args.at(place));
        let index = *index_of.entry(slot).or_insert_with(|| {
            parts.push(SlotRequest { slot, words: vec![args.at(0)], keys: Vec::new() });
            parts.len() - 1
        });
        let part = parts.get_mut(index)?;
        part.words.extend(args.all().get(place..place + width)?);
        part.keys.push(args.at(place));
        origins.push(index);
    }
    Some((parts, origins))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(how: Split, text: &str, places: &[usize]) -> Option<Vec<String>> {
        let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        let (parts, _) = split(how, Args::new(&words), places, &KeyGroups::default())?;
        Some(parts.iter().map(|part| String::from_utf8(part.words.join(&b' ')).unwrap()).collect())
    }

    #[test]
    fn keys_of_one_slot_stay_together_and_in_order() {
        let found = parts(Split::Pairs, "MSET {a}1 x b y {a}1 z", &[1, 3, 5]).unwrap();
        assert_eq!(found, ["MSET {a}1 x {a}1 z", "MSET b y"]);
        let found = parts(Split::Triples, "JSON.MSET a $ 1 b . 2", &[1, 4]).unwrap();
        assert_eq!(found, ["JSON.MSET a $ 1", "JSON.MSET b . 2"]);
        let found = parts(Split::Values, "JSON.MGET a b {a}1 $.x", &[1, 2, 3]).unwrap();
        assert_eq!(found, ["JSON.MGET a {a}1 $.x", "JSON.MGET b $.x"]);
        let found = parts(Split::Streams, "XREAD COUNT 1 STREAMS a b 0 5", &[4, 5]).unwrap();
        assert_eq!(found, ["XREAD COUNT 1 STREAMS a 0", "XREAD COUNT 1 STREAMS b 5"]);
        assert_eq!(
            parts(Split::Compute, "SINTER a b a", &[1, 2, 3]).unwrap(),
            ["SINTER a b a", "DUMP a", "DUMP b"]
        );
    }

    #[test]
    fn no_part_of_a_malformed_request_runs() {
        assert_eq!(parts(Split::Pairs, "MSET a 1 b", &[1, 3]), None);
        assert_eq!(parts(Split::Streams, "XREAD STREAMS a b 0 0 0", &[2, 3]), None);
    }
}

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

fn tag(key: &[u8]) -> u8 {
    key.last().map_or(1, |byte| byte % 5 + 1)
}

fn index_of(page: &Page, key: &[u8]) -> Option<usize> {
    let (index, expire_at) = page.find(tag(key), key)?;
    assert_eq!(expire_at, page.entry(index).unwrap().expire_at);
    Some(index)
}

fn put(page: &mut Page, key: &[u8], value: &[u8], expire_at: u64) {
    let expire_at = Meta::expiring(expire_at);
    let value = NewValue::string(value);
    let found = index_of(page, key);
    if found.is_some_and(|index| page.overwrite(index, key, &value, expire_at).unwrap()) {
        return;
    }
    page.reserve(page.entry_len(key, &value, expire_at)).unwrap();
    match found {
        Some(index) => drop(page.replace(index, key, value, expire_at)),
        None => page.insert(tag(key), key, value, expire_at),
    }
}

type Content = BTreeMap<Vec<u8>, (Vec<u8>, u64)>;

fn content(page: &Page) -> Content {
    let entries = page.entries().map(|entry| {
        (entry.key.to_vec(), (entry.value.resident_string().unwrap().to_vec(), entry.expire_at))
    });
    entries.collect()
}

#[derive(Clone, Debug)]
enum Step {
    Put(u8, usize, u64),
    Remove(u8),
    Expire(u8, u64),
    Patch(u8, usize, usize),
    Split(u8),
}

fn key(name: u8) -> Vec<u8> {
    // One key in ten is too long to store inline.
    vec![name; if name.is_multiple_of(10) { KEY_MAX + 1 } else { usize::from(name % 7) + 1 }]
}

fn step() -> impl Strategy<Value = Step> {
    let expiry = || prop_oneof![Just(0), Just(1), Just(1_900_000_000_000)];
    let len = prop_oneof![0..40_usize, Just(STRING_MAX), Just(STRING_MAX + 1), 200..300_usize];
    prop_oneof![
        8 => (0..60_u8, len, expiry()).prop_map(|(name, len, expiry)| Step::Put(name, len, expiry)),
        4 => (0..60_u8).prop_map(Step::Remove),
        2 => (0..60_u8, expiry()).prop_map(|(name, expiry)| Step::Expire(name, expiry)),
        3 => (0..60_u8, 0..520_usize, 0..20_usize).prop_map(|(name, offset, len)| Step::Patch(name, offset, len)),
        1 => (0..60_u8).prop_map(Step::Split),
    ]
}

proptest! {
    #![proptest_config(crate::slow_cases())]

    #[test]
    fn a_page_is_a_map(steps in prop::collection::vec(step(), 0..200)) {
        let mut page = Page::new(0);
        let mut model = Content::new();
        for (number, step) in steps.into_iter().enumerate() {
            match step {
                Step::Put(name, len, expire_at) => {
                    let value = vec![number as u8; len];
                    put(&mut page, &key(name), &value, expire_at);
                    model.insert(key(name), (value, expire_at));
                }
                Step::Remove(name) => {
                    let found = index_of(&page, &key(name));
                    prop_assert_eq!(found.is_some(), model.remove(&key(name)).is_some());
                    if let Some(index) = found {
                        page.remove(index);
                    }
                }
                Step::Expire(name, expire_at) => {
                    if let Some(index) = index_of(&page, &key(name)) {
                        page.set_expire(index, expire_at).unwrap();
                        model.get_mut(&key(name)).unwrap().1 = expire_at;
                    }
                }
                Step::Patch(name, offset, len) => {
                    if let Some(index) = index_of(&page, &key(name)) {
                        let (value, _) = model.get_mut(&key(name)).unwrap();
                        let fits = key(name).len() <= KEY_MAX && value.len().max(offset + len) <= STRING_MAX;
                        prop_assert_eq!(page.patch(index, offset, &vec![number as u8; len]), fits);
                        if fits {
                            value.resize(value.len().max(offset + len), 0);
                            value[offset..offset + len].fill(number as u8);
                        }
                    }
                }
                Step::Split(name) => {
                    let other = page.split(|key| key[0] < name);
                    let (kept, left) = (content(&page), content(&other));
                    prop_assert!(kept.keys().all(|key| key[0] >= name));
                    prop_assert!(left.keys().all(|key| key[0] < name));
                    page.merge(other).unwrap();
                }
            }
            prop_assert_eq!(&content(&page), &model);
            prop_assert_eq!(page.len(), model.len());
        }
        let strings: usize = model.iter().map(|(key, (value, _))| key.len() + value.len()).sum();
        prop_assert!(page.memory() >= strings, "{} bytes for {strings}", page.memory());
    }
}

#[test]
fn a_page_has_a_largest_size() {
    let mut page = Page::new(0);
    let value = NewValue::string(&[0; 500]);
    let mut count = 0_u32;
    while page.reserve(page.entry_len(&count.to_le_bytes(), &value, Meta::default())).is_ok() {
        put(&mut page, &count.to_le_bytes(), &[0; 500], 0);
        count += 1;
    }
    assert_eq!(page.len(), count as usize);
    assert!((120..=130).contains(&count), "{count}");
    assert!((0..count).all(|n| index_of(&page, &n.to_le_bytes()).is_some()));
}

#[test]
fn an_entry_that_cannot_grow_stays_as_it_is() {
    let mut page = Page::new(0);
    let keys = || (0..200_u32).map(u32::to_le_bytes);
    keys().for_each(|key| put(&mut page, &key, b"short", 0));
    let long = NewValue::string(&[7; 500]);
    let grown =
        keys().enumerate().filter(|(index, key)| page.overwrite(*index, key, &long, Meta::default()).is_ok());
    let grown = grown.count();
    assert!((120..=130).contains(&grown), "{grown}");
    for (index, key) in keys().enumerate() {
        let entry = page.entry(index_of(&page, &key).unwrap()).unwrap();
        assert_eq!(
            entry.value.resident_string().unwrap(),
            if index < grown { &[7; 500][..] } else { b"short" }
        );
    }
}

#[test]
fn a_page_shrinks_with_its_values() {
    let mut page = Page::new(0);
    for value in [&[7; 500][..], b"x"] {
        (0..50_u8).for_each(|name| put(&mut page, &[name], value, 0));
    }
    assert!(page.bytes.len() < 1000, "{}", page.bytes.len());
}

#[test]
fn little_of_a_block_is_spare() {
    for (bytes, class) in [(0, 0), (1, 16), (16, 16), (17, 32), (129, 144), (2049, 2176), (65000, 65536)] {
        assert_eq!(space::size_class(bytes), class, "{bytes}");
    }
}

#[test]
fn keys_that_differ_in_any_one_byte_or_in_length_are_not_the_same() {
    let bytes = [b'k'; 40];
    for len in 0..bytes.len() {
        let key = &bytes[..len];
        assert!(is_same(key, key) && !is_same(key, &bytes[..=len]));
        for at in 0..len {
            let mut other = key.to_vec();
            other[at] = b'x';
            assert!(!is_same(key, &other), "byte {at} of {len}");
        }
    }
}

#[test]
fn a_new_entry_reuses_the_space_of_a_removed_one() {
    let mut page = Page::new(0);
    (1..7).for_each(|name| put(&mut page, &[name], &[name; 500], 0));
    let before = (page.bytes.as_ptr(), page.memory());
    page.remove(index_of(&page, &[3]).unwrap());
    put(&mut page, &[9], &[9; 500], 0);
    assert_eq!((page.bytes.as_ptr(), page.memory()), before);
    assert_eq!(content(&page), [1, 2, 4, 5, 6, 9].map(|name| (vec![name], (vec![name; 500], 0))).into());
}

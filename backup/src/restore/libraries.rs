//! A shard's function libraries. The nodes have already compiled them, so here they are treated as named
//! source text.

use std::collections::BTreeMap;

use kv_data::command::Args;
use kv_data::rdb::Text;
use kv_data::rdb::payload::{library_name, restore_libraries};

#[derive(Clone, Default)]
pub(crate) struct Libraries(BTreeMap<Vec<u8>, Text>);

impl Libraries {
    pub(super) fn of(texts: Vec<Text>) -> Self {
        Self(texts.into_iter().map(|text| (library_name(&text), text)).collect())
    }

    /// Applies a `FUNCTION` command that succeeded on a master. Returns `None` if the command cannot be
    /// parsed.
    pub(super) fn apply(&mut self, args: Args<'_>) -> Option<()> {
        let texts = match args.at(1).to_ascii_lowercase().as_slice() {
            b"load" => vec![Text::from(*args.all().last()?)],
            b"restore" => restore_libraries(args.at(2)).ok()?,
            b"delete" | b"flush" => Vec::new(),
            _ => return None,
        };
        if args.is(1, "delete") {
            self.0.remove(args.at(2));
        } else if args.is(1, "flush") || (args.is(1, "restore") && args.is(3, "flush")) {
            self.0.clear();
        }
        self.0.append(&mut Self::of(texts).0);
        Some(())
    }

    /// Adds another shard's libraries, skipping names that already exist.
    pub(super) fn extend(&mut self, other: Self) {
        for (name, text) in other.0 {
            self.0.entry(name).or_insert(text);
        }
    }

    pub(super) fn retain(&mut self, keeps_name: impl Fn(&[u8]) -> bool) {
        self.0.retain(|name, _| keeps_name(name));
    }

    /// The names of the libraries that have different code in `other`.
    pub(super) fn conflicts<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a [u8]> {
        let differing =
            other.0.iter().filter(|(name, text)| self.0.get(*name).is_some_and(|own| own != *text));
        differing.map(|(name, _)| name.as_slice())
    }

    pub(super) fn texts(&self) -> Vec<Text> {
        self.0.values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_are_replaced_and_deleted_by_their_names() {
        let mut libraries = Libraries::of(vec![Text::from(&b"#!lua name=a\none"[..])]);
        let dump = kv_data::rdb::payload::dump_libraries(&[Text::from(&b"#!lua name=c\nfour"[..])]);
        for (words, expected) in [
            (&[&b"load"[..], b"replace", b"#!LUA  NAME=\"a\"\r\ntwo"][..], "two"),
            (&[b"LOAD", b"#!lua name=b\nthree"], "two three"),
            (&[b"delete", b"a"], "three"),
            (&[b"restore", &dump], "three four"),
            (&[b"restore", &dump, b"FLUSH"], "four"),
            (&[b"flush"], ""),
        ] {
            libraries.apply(Args::new(&[&[&b"function"[..]], words].concat())).unwrap();
            let body = |text: &Text| String::from_utf8_lossy(text).lines().last().unwrap().to_owned();
            assert_eq!(libraries.texts().iter().map(body).collect::<Vec<_>>().join(" "), expected);
        }
    }
}

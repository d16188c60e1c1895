//! Parses the human-readable syntax notation for command arguments. `COMMAND DOCS` returns the parsed form,
//! from which clients show hints.
//!
//! `NX` is a keyword, `seconds` is a value, and `EX seconds` is a value introduced by a keyword. Parts in
//! `[...]` are optional. `|` separates alternatives, and `<...>` groups parts. A part followed by `...` may
//! be repeated.

use crate::resp::Reply;

/// One element of a command's syntax.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SyntaxElement<'a> {
    /// The keyword that introduces the part.
    token: Option<&'a str>,
    kind: Kind<'a>,
    is_optional: bool,
    /// The part may be repeated.
    repeats: bool,
    /// The keyword is repeated with each repetition.
    repeats_token: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Kind<'a> {
    /// A keyword without a value.
    Word,
    /// A value with this name.
    Value(&'a str),
    /// One of these parts.
    OneOf(Vec<SyntaxElement<'a>>),
    /// All of these parts.
    Block(Vec<SyntaxElement<'a>>),
}

impl<'a> SyntaxElement<'a> {
    fn new(kind: Kind<'a>) -> Self {
        Self { token: None, kind, is_optional: false, repeats: false, repeats_token: false }
    }

    /// Joins several parts into one.
    fn joined(mut parts: Vec<Self>) -> Self {
        match (parts.pop(), parts.is_empty()) {
            (Some(only), true) => only,
            (last, _) => {
                parts.extend(last);
                Self::new(Kind::Block(parts))
            }
        }
    }

    /// The name that `COMMAND DOCS` shows: the value name, or else the first keyword.
    fn name(&self) -> String {
        match (&self.kind, self.token) {
            (Kind::Value(name), _) => (*name).to_owned(),
            (_, Some(token)) => token.to_lowercase(),
            (Kind::OneOf(parts) | Kind::Block(parts), None) => {
                parts.first().map(Self::name).unwrap_or_default()
            }
            (Kind::Word, None) => String::new(),
        }
    }
}

/// Parses a command's usage string.
pub(super) fn parse(text: &str) -> Vec<SyntaxElement<'_>> {
    match group(&mut Words(text)) {
        SyntaxElement { kind: Kind::Block(parts), is_optional: false, repeats: false, .. } => parts,
        only => vec![only],
    }
}

/// The remaining input.
struct Words<'a>(&'a str);

impl<'a> Words<'a> {
    fn next(&mut self) -> Option<&'a str> {
        const MARKS: [char; 5] = ['[', ']', '<', '>', '|'];
        let text = self.0.trim_start();
        let end = text.find(|c| c == ' ' || MARKS.contains(&c)).unwrap_or(text.len()).max(1);
        let (word, rest) = text.split_at_checked(end)?;
        self.0 = rest;
        Some(word)
    }

    /// Whether `...` comes next. If so, it is consumed.
    fn repeats(&mut self) -> bool {
        let rest = self.0.strip_prefix("...");
        self.0 = rest.unwrap_or(self.0);
        rest.is_some()
    }
}

/// Parses up to the group's closing bracket or the end of the input.
fn group<'a>(words: &mut Words<'a>) -> SyntaxElement<'a> {
    let (mut choices, mut parts) = (Vec::new(), Vec::new());
    while let Some(word) = words.next().filter(|word| ![">", "]"].contains(word)) {
        let mut part = match word {
            "|" => {
                choices.push(SyntaxElement::joined(std::mem::take(&mut parts)));
                continue;
            }
            "[" | "<" => {
                let inner = group(words);
                let repeats = words.repeats();
                SyntaxElement {
                    is_optional: inner.is_optional || word == "[",
                    repeats: inner.repeats || repeats,
                    repeats_token: repeats && inner.token.is_some(),
                    ..inner
                }
            }
            word => match word.strip_suffix("...") {
                Some(name) => SyntaxElement { repeats: true, ..SyntaxElement::new(Kind::Value(name)) },
                None if word.contains(|c: char| c.is_ascii_lowercase()) => {
                    SyntaxElement::new(Kind::Value(word))
                }
                None => {
                    SyntaxElement { token: Some(word.trim_matches('"')), ..SyntaxElement::new(Kind::Word) }
                }
            },
        };
        // Attach a value to the keyword that precedes it.
        let before = parts
            .last()
            .filter(|before: &&SyntaxElement<'_>| before.kind == Kind::Word && !before.is_optional);
        if let (Some(SyntaxElement { token, .. }), None, false) = (before, part.token, part.is_optional) {
            part.token = *token;
            parts.pop();
        }
        parts.push(part);
    }
    if choices.is_empty() {
        return SyntaxElement::joined(parts);
    }
    choices.push(SyntaxElement::joined(parts));
    SyntaxElement::new(Kind::OneOf(choices))
}

/// Infers a value's type from its name. A name that is a number in one command and a string in another is
/// typed as a string.
fn type_of(name: &str) -> &'static str {
    match name {
        "key" | "key1" | "key2" | "newkey" | "source" | "sourcekey" | "src" | "destination" | "destkey"
        | "dst" => "key",
        "pattern" => "pattern",
        "unix-time-seconds" | "unix-time-milliseconds" => "unix-time",
        "height" | "increment" | "latitude" | "longitude" | "radius" | "score" | "timeout" | "weight"
        | "width" => "double",
        "bit" | "client-id" | "cluster-bus-port" | "config-epoch" | "count" | "cursor" | "db"
        | "decrement" | "destination-db" | "end-slot" | "entries-added" | "entries-read" | "frequency"
        | "idle" | "index" | "index1" | "index2" | "len" | "limit" | "maxage" | "milliseconds"
        | "min-match-len" | "ms" | "not-client-id" | "not-db" | "num-matches" | "numfields" | "numkeys"
        | "numlocal" | "numreplicas" | "offset" | "port" | "protover" | "rank" | "seconds" | "slot"
        | "start-slot" | "ttl" => "integer",
        _ => "string",
    }
}

/// Writes the parts as the `arguments` field of `COMMAND DOCS`.
pub(super) fn reply_parts(reply: &mut Reply<'_>, parts: &[SyntaxElement<'_>]) {
    reply.array(parts.len());
    for part in parts {
        let (kind, inner) = match &part.kind {
            Kind::Word => ("pure-token", None),
            Kind::Value(name) => (type_of(name), None),
            Kind::OneOf(parts) => ("oneof", Some(parts)),
            Kind::Block(parts) => ("block", Some(parts)),
        };
        let name = part.name();
        let flags = [
            (part.is_optional, "optional"),
            (part.repeats, "multiple"),
            (part.repeats_token, "multiple_token"),
        ];
        let flags: Vec<_> = flags.into_iter().filter(|(has, _)| *has).map(|(_, name)| name).collect();
        let texts = [
            ("name", Some(&*name)),
            ("type", Some(kind)),
            ("display_text", Some(&*name)),
            ("token", part.token),
        ];
        let texts = texts.into_iter().filter_map(|(field, text)| Some((field, text?)));
        reply.map(texts.clone().count() + usize::from(!flags.is_empty()) + usize::from(inner.is_some()));
        for (field, text) in texts {
            reply.field(field).bulk(text.as_bytes());
        }
        if !flags.is_empty() {
            reply.field("flags").set(flags.len());
            flags.into_iter().for_each(|flag| reply.simple(flag));
        }
        if let Some(parts) = inner {
            reply_parts(reply.field("arguments"), parts);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats the part as redis-cli would.
    fn shown(part: &SyntaxElement<'_>) -> String {
        let all =
            |parts: &[SyntaxElement<'_>], between| parts.iter().map(shown).collect::<Vec<_>>().join(between);
        let body = match &part.kind {
            Kind::Word => String::new(),
            Kind::Value(name) => (*name).to_owned(),
            Kind::OneOf(parts) => all(parts, "|"),
            Kind::Block(parts) => all(parts, " "),
        };
        let token = part.token.unwrap_or_default();
        let once = [token, &body].into_iter().filter(|text| !text.is_empty()).collect::<Vec<_>>().join(" ");
        let again = if part.repeats_token { &once } else { &body };
        let text = if part.repeats { format!("{once} [{again} ...]") } else { once.clone() };
        if part.is_optional { format!("[{text}]") } else { text }
    }

    #[test]
    fn what_is_written_is_taken_apart() {
        for (text, expected) in [
            ("", ""),
            ("key", "key"),
            ("key [NX | XX] [EX seconds | KEEPTTL]", "key [NX|XX] [EX seconds|KEEPTTL]"),
            (
                "key [GET pattern]... [LIMIT offset count]",
                "key [GET pattern [GET pattern ...]] [LIMIT offset count]",
            ),
            ("numkeys key... [WEIGHTS weight...]", "numkeys key [key ...] [WEIGHTS weight [weight ...]]"),
            ("key <score member>...", "key score member [score member ...]"),
            ("<host port | NO ONE>", "host port|NO ONE"),
            ("<key value>...", "key value [key value ...]"),
            ("[key [count]]", "[key [count]]"),
            ("[TO host port [FORCE]] [ABORT]", "[TO host port [FORCE]] [ABORT]"),
            ("[[NOSAVE | SAVE] [NOW] | ABORT]", "[[NOSAVE|SAVE] [NOW]|ABORT]"),
        ] {
            assert_eq!(parse(text).iter().map(shown).collect::<Vec<_>>().join(" "), expected, "{text}");
        }
    }

    #[test]
    fn a_word_belongs_to_the_value_behind_it() {
        let parts = parse("key [EX seconds]");
        assert_eq!((parts[0].token, parts[1].token), (None, Some("EX")));
        assert_eq!((parts[1].name(), parts[1].is_optional), ("seconds".to_owned(), true));
    }
}

//! Parses replies and normalizes them for comparison.

use std::io::BufRead;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reply {
    /// Any single-line reply, including its type prefix.
    Line(String),
    Bulk(Vec<u8>),
    /// The type prefix and the elements.
    Array(char, Vec<Reply>),
}

impl std::fmt::Debug for Reply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Line(line) => f.write_str(line),
            Self::Bulk(bytes) => write!(f, "\"{}\"", bytes.escape_ascii()),
            Self::Array(kind, items) => {
                write!(f, "{kind}")?;
                f.debug_list().entries(items).finish()
            }
        }
    }
}

impl Reply {
    pub fn read(input: &mut impl BufRead) -> Self {
        let mut line = Vec::new();
        input.read_until(b'\n', &mut line).expect("a reply");
        let line = String::from_utf8(line).expect("a line of text");
        let line = line.strip_suffix("\r\n").unwrap_or_else(|| panic!("a whole line, not {line:?}"));
        let len = line.get(1..).and_then(|len| len.parse::<i64>().ok());
        match (line.chars().next(), len) {
            (Some('$'), Some(len @ 0..)) => {
                let mut bytes = vec![0; len as usize + 2];
                input.read_exact(&mut bytes).expect("a bulk string");
                assert!(bytes.ends_with(b"\r\n"), "a bulk string ends its line");
                bytes.truncate(len as usize);
                Self::Bulk(bytes)
            }
            (Some(kind @ ('*' | '~' | '%')), Some(len @ 0..)) => {
                let count = if kind == '%' { len * 2 } else { len };
                Self::Array(kind, (0..count).map(|_| Self::read(input)).collect())
            }
            _ => Self::Line(line.into()),
        }
    }

    /// Whether both replies are timestamps or durations that differ by no more than the time between the two
    /// executions.
    pub fn is_about(&self, other: &Self, seconds: bool) -> bool {
        if let (Self::Array(_, these), Self::Array(_, those)) = (self, other) {
            let mut pairs = these.iter().zip(those);
            return these.len() == those.len() && pairs.all(|(a, b)| a == b || a.is_about(b, seconds));
        }
        let number = |reply: &Self| match reply {
            Self::Line(line) => line.strip_prefix(':')?.parse::<i64>().ok().filter(|number| *number > 0),
            _ => None,
        };
        let (Some(a), Some(b)) = (number(self), number(other)) else { return false };
        a.abs_diff(b) <= if seconds { 5 } else { 5000 }
    }

    /// Whether both replies are numbers that differ only by the rounding error of adding `addend`.
    pub fn is_near(&self, other: &Self, addend: f64) -> bool {
        let number = |reply: &Self| match reply {
            Self::Bulk(bytes) => std::str::from_utf8(bytes).ok()?.parse::<f64>().ok(),
            _ => None,
        };
        let (Some(a), Some(b)) = (number(self), number(other)) else { return false };
        (a - b).abs() <= a.abs().max(addend.abs()).max(1.0) * 1e-14
    }

    /// Whether this is the reply to an unfinished SCAN. Cursors differ between servers.
    pub fn is_partial_scan(&self) -> bool {
        matches!(self, Self::Array(_, items) if items.first() != Some(&Self::Bulk(b"0".to_vec())))
    }

    /// Whether the reply is an error.
    pub fn is_error(&self) -> bool {
        matches!(self, Self::Line(line) if line.starts_with('-'))
    }

    /// Normalizes the reply to command `name`, ignoring unspecified order, random choices, times, and the
    /// sign of 0, which differs between Redis encodings. Unless `strict`, it also ignores score precision and
    /// counters that differ between Redis versions.
    pub fn comparable(mut self, name: &str, command: &[Vec<u8>], strict: bool) -> Self {
        let args = command.len();
        let has = |word: &str| command.iter().any(|arg| arg == word.as_bytes());
        let has_scores =
            name.starts_with('Z') || name.starts_with("BZ") || (!strict && name.starts_with("GEO"));
        // Valkey's ZSCAN formats the scores of a large set as Redis 7.0 does.
        self.shorten_numbers(has_scores, strict && name != "ZSCAN");
        match name {
            "SCAN" | "SSCAN" => self.map_items(1, |items| items.sort()),
            "HSCAN" | "ZSCAN" if has("NOVALUES") || has("NOSCORES") => {
                self.map_items(1, |items| items.sort())
            }
            "HSCAN" | "ZSCAN" => self.map_items(1, sort_pairs),
            "HGETALL" => self.map_all(sort_pairs),
            "HKEYS" | "HVALS" | "SMEMBERS" | "SINTER" | "SUNION" | "SDIFF" | "KEYS" | "SPOP" | "SORT" => {
                self.map_all(|items| items.sort())
            }
            "XINFO" => self.without_layout(strict),
            "XREADGROUP" if has("CLAIM") => self.without_idle_times(),
            // Drop each pending entry's idle time.
            "XPENDING" => self.map_all(|items| {
                for item in items {
                    if let Self::Array(_, parts) = item
                        && parts.len() == 4
                    {
                        parts.remove(2);
                    }
                }
            }),
            "SRANDMEMBER" | "HRANDFIELD" | "ZRANDMEMBER" if args > 2 => {
                self.map_all(|items| items.iter_mut().for_each(blank))
            }
            "SRANDMEMBER" | "HRANDFIELD" | "ZRANDMEMBER" | "RANDOMKEY" => {
                let mut reply = self;
                blank(&mut reply);
                reply
            }
            _ => self,
        }
    }

    /// Masks a stream's internal layout and times. Unless `strict`, it also masks what newer servers count
    /// differently: consumers that have not received anything, and entries in a stream with deletions.
    fn without_layout(self, strict: bool) -> Self {
        let is_any = |name: &Self, names: &[&str]| names.iter().any(|it| *name == Self::Bulk((*it).into()));
        self.map_all(|items| {
            let mut before = Self::Bulk(Vec::new());
            for item in items {
                let is_layout = is_any(&before, &["radix-tree-keys", "radix-tree-nodes"])
                    || (!strict && is_any(&before, &["consumers", "entries-read", "lag"]));
                let is_moment = matches!(item, Self::Line(line) if line.starts_with(':') && line.len() == 14);
                let is_span = is_any(&before, &["idle", "inactive"]) && *item != Self::Line(":-1".into());
                before = std::mem::replace(item, Self::Line("?".into()));
                if !(is_layout || is_moment || is_span) {
                    *item = before.clone().without_layout(strict);
                }
            }
        })
    }

    /// Masks the idle times of claimed entries, and the order that results from them.
    fn without_idle_times(self) -> Self {
        self.map_all(|items| {
            if let [Self::Bulk(_), _, Self::Line(idle), Self::Line(_)] = items.as_mut_slice() {
                return idle.clear();
            }
            *items = std::mem::take(items).into_iter().map(Self::without_idle_times).collect();
            if items.iter().all(|item| matches!(item, Self::Array(_, parts) if parts.len() == 4)) {
                items.sort();
            }
        })
    }

    fn shorten_numbers(&mut self, has_scores: bool, strict: bool) {
        // Redis 7.0 prints 17 digits even if fewer suffice, and uses an exponent for very large and very
        // small numbers.
        let max = if has_scores { usize::MAX } else { 17 };
        let shortened = |text: &str| match text {
            "-0" => Some("0".to_owned()),
            _ if strict && !(has_scores && digits(text) >= 16) => None,
            _ if has_scores && text.contains(['.', 'e']) || (16..=max).contains(&digits(text)) => {
                Some(text.parse::<f64>().ok()?.to_string())
            }
            _ => None,
        };
        match self {
            Self::Array(_, items) => {
                items.iter_mut().for_each(|item| item.shorten_numbers(has_scores, strict))
            }
            Self::Bulk(bytes) => {
                if let Some(text) = std::str::from_utf8(bytes).ok().and_then(shortened) {
                    *bytes = text.into_bytes();
                }
            }
            Self::Line(line) => {
                if let Some(text) = line.strip_prefix(',').and_then(shortened) {
                    *line = format!(",{text}");
                }
            }
        }
    }

    fn map_all(self, change: impl FnOnce(&mut Vec<Reply>)) -> Self {
        match self {
            Self::Array(kind, mut items) => {
                change(&mut items);
                Self::Array(kind, items)
            }
            other => other,
        }
    }

    fn map_items(self, index: usize, change: impl FnOnce(&mut Vec<Reply>)) -> Self {
        self.map_all(|items| {
            if let Some(Self::Array(_, items)) = items.get_mut(index) {
                change(items);
            }
        })
    }
}

/// Counts a number's significant digits.
fn digits(text: &str) -> usize {
    text.bytes().filter(u8::is_ascii_digit).skip_while(|digit| *digit == b'0').count()
}

fn sort_pairs(items: &mut Vec<Reply>) {
    let mut pairs: Vec<_> = items.chunks(2).map(<[Reply]>::to_vec).collect();
    pairs.sort();
    *items = pairs.concat();
}

/// Clears a reply's contents but keeps its shape.
fn blank(reply: &mut Reply) {
    match reply {
        Reply::Bulk(bytes) => bytes.clear(),
        Reply::Array(_, items) => items.iter_mut().for_each(blank),
        Reply::Line(line) if line.starts_with(',') => line.truncate(1),
        Reply::Line(_) => {}
    }
}

//! Random commands from templates.

const TEMPLATES: &str = include_str!("commands.txt");

/// The placeholders that stand for keys.
const KEYS: &str = "shlezrkBJcwgu";

/// Each argument has a `1 / ODD_ONE_IN` chance of being replaced with an unusual value, dropped or duplicated.
const ODD_ONE_IN: usize = 150;

const ODD: &[&str] = &[
    "",
    "abc",
    "-1",
    "0",
    "1.5",
    "-0",
    "01",
    "nan",
    "inf",
    "(1",
    "[a",
    "*",
    "99999999999999999999",
    "9223372036854775807",
    "-9223372036854775808",
    "LIMIT",
    "WITHSCORES",
    "COUNT",
    "NX",
    "a b\r\nc",
    "s1",
    "h1",
    "l1",
    "e1",
    "z1",
];

/// Arguments that are likely to be invalid in any given position.
pub const ANY: &[&str] = &[
    "a",
    "b",
    "c",
    "",
    "0",
    "1",
    "-1",
    "2",
    "3",
    "-2",
    "1.5",
    "inf",
    "-inf",
    "nan",
    "(1",
    "[a",
    "-",
    "+",
    "*",
    "1e308",
    "9223372036854775807",
    "-9223372036854775808",
    "4294967296",
    "18446744073709551615",
    "LIMIT",
    "COUNT",
    "BYSCORE",
    "BYLEX",
    "REV",
    "WITHSCORES",
    "WEIGHTS",
    "AGGREGATE",
    "INCR",
    "NX",
    "XX",
    "GT",
    "EX",
    "PXAT",
    "LEFT",
    "RIGHT",
    "MIN",
    "RANK",
    "MAXLEN",
    "MATCH",
    "encoding",
];

/// The generator's source of choices: an RNG or fuzzer input.
pub trait Source {
    /// Returns a number in `0..end`. `end` must not be 0.
    fn below(&mut self, end: usize) -> usize;

    /// Returns a number in `from..end`.
    fn within(&mut self, from: i64, end: i64) -> i64 {
        from + self.below((end - from) as usize) as i64
    }

    /// Picks one of `choices`.
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }
}

impl Source for fastrand::Rng {
    fn below(&mut self, end: usize) -> usize {
        self.usize(..end)
    }
}

pub struct Generator<S> {
    templates: Vec<Vec<&'static str>>,
    pub source: S,
    /// Key prefix for subsequent commands.
    pub prefix: &'static str,
    /// Unix time in milliseconds.
    now: u64,
    /// The timestamp of the last stream ID, since new IDs must increase.
    last_id: i64,
}

impl<S: Source> Generator<S> {
    pub fn new(source: S) -> Self {
        Self::of_some(source, |_, _| true)
    }

    /// Creates a generator for the templates that `takes` accepts. `takes` receives the template's tag, which
    /// may be empty, and the command name.
    pub fn of_some(source: S, mut takes: impl FnMut(&str, &str) -> bool) -> Self {
        let templates = templates(TEMPLATES).filter_map(|mut tokens| {
            let mark = if tokens[0].starts_with('@') { tokens.remove(0) } else { "" };
            takes(mark, tokens[0]).then_some(tokens)
        });
        Self { templates: templates.collect(), source, prefix: "", now: 0, last_id: 0 }
    }

    /// Adds more templates, which must not have tags.
    pub fn with(mut self, text: &'static str) -> Self {
        self.templates.extend(templates(text));
        self
    }

    pub fn next(&mut self, now: u64) -> Vec<Vec<u8>> {
        self.now = now;
        let template = self.source.below(self.templates.len());
        let tokens = self.templates[template].clone();
        let mut argv = Vec::new();
        self.expand(&tokens, &mut argv);
        // Some commands have dedicated keys that must stay well-formed: lexicographic ranges need equal
        // scores, and results are unspecified for invalid coordinates or a HyperLogLog modified as a string.
        // An extreme stream ID would block all later entries.
        if !tokens.iter().any(|token| ["$w", "$u", "$m", "SPOP"].contains(token)) {
            self.make_odd(&mut argv, if tokens.contains(&"$g") { 3 } else { 1 });
        }
        argv
    }

    /// Randomly corrupts some of the arguments from `index` onward.
    fn make_odd(&mut self, argv: &mut Vec<Vec<u8>>, mut index: usize) {
        while index < argv.len() {
            if self.source.below(ODD_ONE_IN) == ODD_ONE_IN - 1 {
                match self.source.below(4) {
                    0 => _ = argv.remove(index),
                    1 => argv.insert(index, argv[index].clone()),
                    _ => argv[index] = self.source.pick(ODD).into(),
                }
            }
            index += 1;
        }
    }

    fn expand(&mut self, tokens: &[&str], argv: &mut Vec<Vec<u8>>) {
        let mut index = 0;
        while index < tokens.len() {
            let token = tokens[index];
            if !["[", "(", "{"].contains(&token) {
                argv.push(self.word(token).into_bytes());
                index += 1;
                continue;
            }
            let end = index + closing(&tokens[index..]);
            let inner = &tokens[index + 1..end];
            match token {
                "[" if self.source.below(2) == 0 => {}
                "[" => self.expand(inner, argv),
                "{" => (0..self.source.within(1, 5)).for_each(|_| self.expand(inner, argv)),
                _ => {
                    let choices: Vec<_> = inner.split(|token| *token == "|").collect();
                    let choice = self.source.pick(&choices);
                    self.expand(choice, argv);
                }
            }
            index = end + 1;
        }
    }

    fn word(&mut self, token: &str) -> String {
        let (kind, rest) = match (token.strip_prefix("${"), token.strip_prefix('$')) {
            (Some(inner), _) => inner.split_once('}').expect("a placeholder ends with a brace"),
            (None, Some(kind)) => (kind, ""),
            (None, None) => return token.into(),
        };
        let prefix = if KEYS.contains(kind) { self.prefix } else { "" };
        format!("{prefix}{}{rest}", self.value(kind))
    }

    /// Generates a value for a template placeholder.
    pub fn value(&mut self, kind: &str) -> String {
        let source = &mut self.source;
        let half = |source: &mut S| source.within(-20, 20) as f64 / 2.0;
        match kind {
            "s" | "h" | "l" | "e" | "z" | "r" | "k" => {
                let other = kind == "k" || source.below(30) == 29;
                let kind = if other { source.pick(&["s", "h", "l", "e", "z", "r"]) } else { kind };
                format!("{kind}{}", source.within(1, 5))
            }
            "P" => self.prefix.into(),
            "B" => source.pick(&["b1", "b1", "b2", "b3", "s1"]).into(),
            "J" => source.pick(&["j1", "j1", "j1", "j2", "j2", "s1"]).into(),
            "Q" => source.pick(&["$", ".a", "$.*", "$..*", "$..a", "$.a[-1]", "$..[?(@>1)]"]).into(),
            "V" => source.pick(&["2", "\"x\"", "[true,1.5]", r#"{"a":[3,"y",false],"b":null}"#]).into(),
            "c" => format!("c{}", source.within(1, 3)),
            "w" => format!("w{}", source.within(1, 3)),
            "g" => format!("g{}", source.within(1, 3)),
            "u" => format!("u{}", source.within(1, 4)),
            "m" => {
                self.last_id += source.within(0, 3);
                let number = source.pick(&["", "-*", "-1", "-2", "-3"]);
                format!("{}{number}", self.last_id.max(1))
            }
            "q" | "j" => {
                let id = (self.last_id - source.within(0, 30)).max(0);
                let number = source.pick(&["", "-0", "-0", "-1", "-2"]);
                match source.below(8) {
                    0 if kind == "j" => "-".into(),
                    1 if kind == "j" => "+".into(),
                    2 if kind == "j" => format!("({id}{number}"),
                    _ => format!("{id}{number}"),
                }
            }
            "o" => (source.within(-1_800_000, 1_800_000) as f64 / 10_000.0).to_string(),
            "a" => (source.within(-850_000, 850_000) as f64 / 10_000.0).to_string(),
            "f" => [
                "a",
                "b",
                "c",
                "d",
                "aa",
                "ab",
                "",
                "1",
                "2",
                "é",
                "long member of more than sixty-four bytes, so that a listpack is too small",
            ][skewed(source, 11)]
            .into(),
            "v" => source
                .pick(&[
                    "x",
                    "y",
                    "",
                    "10",
                    "-7",
                    "3.5",
                    "hello world",
                    "\u{0}\r\n",
                    "9223372036854775807",
                    "a",
                    "b",
                ])
                .into(),
            "D" => source.pick(&["eaf06c6480b2cd11", "272B57E6D7C0A9E5", "2d06800538d394c2"]).into(),
            "i" => source.within(-6, 12).to_string(),
            "n" => source.below(6).to_string(),
            "x" => match source.below(20) {
                0 => "inf".into(),
                1 => "-inf".into(),
                _ => half(source).to_string(),
            },
            "d" => source.pick(&["0.1", "-0.2", "0.5", "1.50", "-2.0e0", "-1e-1", "-.25", "0"]).into(),
            "t" => source.within(10_000, 10_000_000).to_string(),
            "T" => (self.now as i64 / 1000 + source.within(10_000, 10_000_000)).to_string(),
            "b" => match source.below(8) {
                0 => "-inf".into(),
                1 => "+inf".into(),
                2 | 3 => format!("({}", half(source)),
                _ => half(source).to_string(),
            },
            "y" => source.pick(&["-", "+", "[a", "(a", "[b", "(aa", "[", "(c", "[d"]).into(),
            "p" => source.pick(&["*", "?1", "s*", "[hl]?", "[^s]*", "*2", "a*", "\\a", "?", "[a-c]"]).into(),
            other => panic!("no such placeholder: ${other}"),
        }
    }
}

/// Whether the command makes a key expire during the test, which each server would notice at a different
/// time.
pub fn expires_soon(name: &str, command: &[Vec<u8>]) -> bool {
    let comes_third = ["EXPIRE", "PEXPIRE", "HEXPIRE", "HPEXPIRE", "SETEX", "PSETEX"].contains(&name);
    command.windows(2).enumerate().any(|(index, pair)| {
        let is_time = if comes_third { index == 1 } else { [&b"EX"[..], b"PX"].contains(&&*pair[0]) };
        is_time
            && String::from_utf8_lossy(&pair[1]).parse::<i64>().is_ok_and(|time| (1..10_000).contains(&time))
    })
}

/// Returns an index below `len`, biased towards low values.
fn skewed(source: &mut impl Source, len: usize) -> usize {
    source.below(len).min(source.below(len))
}

fn templates(text: &'static str) -> impl Iterator<Item = Vec<&'static str>> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(tokens)
}

fn tokens(line: &'static str) -> Vec<&'static str> {
    let mut tokens = Vec::new();
    for word in line.split_whitespace() {
        let open = word.len() - word.trim_start_matches('(').len();
        let close = word.trim_end_matches(')').len();
        tokens.extend((0..open).map(|_| "("));
        tokens.extend(Some(&word[open..close.max(open)]).filter(|word| !word.is_empty()));
        tokens.extend((close..word.len()).map(|_| ")"));
    }
    tokens
}

/// Index of the bracket that matches the first token.
fn closing(tokens: &[&str]) -> usize {
    let mut depth = 0;
    for (index, token) in tokens.iter().enumerate() {
        match *token {
            "[" | "(" | "{" => depth += 1,
            "]" | ")" | "}" => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return index;
        }
    }
    panic!("a group without an end: {tokens:?}");
}

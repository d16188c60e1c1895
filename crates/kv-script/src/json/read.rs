//! Decodes JSON into Lua values. Like lua-cjson, it accepts arbitrary bytes in strings, and C-style numbers.

use crate::arguments::List;
use crate::limits::Limits;
use crate::raw::{Fault, Frame, Outcome};

/// A JSON token.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Token<'a> {
    /// A bracket, a comma or a colon.
    Sign(u8),
    Text(&'a [u8]),
    /// A string that had escapes. Its bytes are in [`Reader::unescaped`].
    Unescaped,
    Number(f64),
    Boolean(bool),
    Null,
    End,
    /// Invalid JSON, with a description of the error.
    Wrong(&'static str),
}

struct Reader<'a> {
    text: &'a [u8],
    rest: &'a [u8],
    /// The remaining input length at the start of the last token, or at the error within it.
    mark: usize,
    unescaped: Vec<u8>,
    max_depth: usize,
    limits: &'a Limits,
}

/// Decodes `text` and pushes the result. Nesting is limited to `max_depth` levels.
pub(super) fn decode(frame: &mut Frame<'_>, text: &[u8], max_depth: usize, limits: &Limits) -> Outcome {
    let mut reader = Reader { text, rest: text, mark: 0, unescaped: Vec::new(), max_depth, limits };
    let first = reader.token();
    reader.value(frame, first, 0)?;
    match reader.token() {
        Token::End => Ok(()),
        other => Err(reader.expected("the end", other)),
    }
}

impl<'a> Reader<'a> {
    #[cold]
    fn expected(&self, what: &str, token: Token<'_>) -> Fault {
        let found = match token {
            Token::Sign(b'{') => "T_OBJ_BEGIN",
            Token::Sign(b'}') => "T_OBJ_END",
            Token::Sign(b'[') => "T_ARR_BEGIN",
            Token::Sign(b']') => "T_ARR_END",
            Token::Sign(b':') => "T_COLON",
            Token::Sign(_) => "T_COMMA",
            Token::Text(_) | Token::Unescaped => "T_STRING",
            Token::Number(_) => "T_NUMBER",
            Token::Boolean(_) => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::End => "T_END",
            Token::Wrong(why) => why,
        };
        format!("Expected {what} but found {found} at character {}", self.character()).into()
    }

    /// The 1-based position of `mark`.
    fn character(&self) -> usize {
        self.text.len() - self.mark + 1
    }

    fn skip(&mut self, count: usize) {
        self.rest = self.rest.get(count..).unwrap_or_default();
    }

    #[inline]
    fn token(&mut self) -> Token<'a> {
        while let [b' ' | b'\t' | b'\n' | b'\r', rest @ ..] = self.rest {
            self.rest = rest;
        }
        self.mark = self.rest.len();
        let (token, rest) = match self.rest {
            [] | [0, ..] => return Token::End,
            [sign @ (b'{' | b'}' | b'[' | b']' | b':' | b','), rest @ ..] => (Token::Sign(*sign), rest),
            [b'"', rest @ ..] => {
                self.rest = rest;
                return self.string();
            }
            [b't', b'r', b'u', b'e', rest @ ..] => (Token::Boolean(true), rest),
            [b'f', b'a', b'l', b's', b'e', rest @ ..] => (Token::Boolean(false), rest),
            [b'n', b'u', b'l', b'l', rest @ ..] => (Token::Null, rest),
            _ => return self.number(),
        };
        self.rest = rest;
        token
    }

    fn number(&mut self) -> Token<'a> {
        let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.');
        let len = self.rest.iter().take_while(is_part).count();
        let word = self.rest.get(..len).unwrap_or_default();
        self.skip(len);
        if (1..=15).contains(&len) && word.iter().all(u8::is_ascii_digit) {
            return Token::Number(word.iter().fold(0, |sum, digit| sum * 10 + i64::from(digit - b'0')) as f64);
        }
        let text = std::str::from_utf8(word).unwrap_or_default();
        let hexadecimal = || {
            let (sign, rest) = text.strip_prefix('-').map_or((1.0, text), |rest| (-1.0, rest));
            let digits = rest.strip_prefix("0x").or_else(|| rest.strip_prefix("0X"))?;
            Some(sign * u64::from_str_radix(digits, 16).ok()? as f64)
        };
        match (text.parse().ok().or_else(hexadecimal), word) {
            (Some(number), [first, ..]) if *first != b'.' => Token::Number(number),
            (_, [b'-' | b'0'..=b'9', ..]) => Token::Wrong("invalid number"),
            _ => Token::Wrong("invalid token"),
        }
    }

    /// Takes the bytes before the next quote or backslash.
    #[inline]
    fn plain(&mut self) -> &'a [u8] {
        const SHORT: usize = 16;
        let near = self.rest.iter().take(SHORT).position(|byte| matches!(byte, b'"' | b'\\'));
        let len = near.or_else(|| memchr::memchr2(b'"', b'\\', self.rest)).unwrap_or(self.rest.len());
        let plain = self.rest.get(..len).unwrap_or_default();
        self.skip(len);
        plain
    }

    /// Reads a string whose opening quote has been consumed.
    fn string(&mut self) -> Token<'a> {
        let mut plain = self.plain();
        if let [b'"', rest @ ..] = self.rest {
            self.rest = rest;
            return Token::Text(plain);
        }
        self.unescaped.clear();
        loop {
            self.unescaped.extend_from_slice(plain);
            let outcome = match self.rest {
                [b'"', ..] => break,
                [b'\\', b'u', ..] => self.unicode().ok_or("invalid unicode escape code"),
                [b'\\', ..] => self.escape().ok_or("invalid escape code"),
                _ => Err("unexpected end of string"),
            };
            if let Err(why) = outcome {
                self.mark = self.rest.len();
                return Token::Wrong(why);
            }
            plain = self.plain();
        }
        self.skip(1);
        Token::Unescaped
    }

    fn escape(&mut self) -> Option<()> {
        self.unescaped.push(match self.rest.get(1)? {
            same @ (b'"' | b'\\' | b'/') => *same,
            b'b' => 8,
            b't' => 9,
            b'n' => 10,
            b'f' => 12,
            b'r' => 13,
            _ => return None,
        });
        self.skip(2);
        Some(())
    }

    /// Reads a four-digit Unicode escape, or two if they form a surrogate pair.
    fn unicode(&mut self) -> Option<()> {
        let unit = |at: usize| {
            let digits = self.rest.get(at..at + 6)?.strip_prefix(b"\\u")?;
            digits.iter().try_fold(0, |sum, digit| Some(sum << 4 | char::from(*digit).to_digit(16)? as u16))
        };
        let char = char::decode_utf16([0, 6].into_iter().map_while(unit)).next()?.ok()?;
        self.unescaped.extend_from_slice(char.encode_utf8(&mut [0; 4]).as_bytes());
        self.skip(6 * char.len_utf16());
        Some(())
    }

    /// Decodes and pushes the value that starts with `token`, at nesting level `depth`.
    fn value(&mut self, frame: &mut Frame<'_>, token: Token<'_>, depth: usize) -> Outcome {
        self.limits.spend(0)?;
        match token {
            Token::Text(text) => frame.push_text(text),
            Token::Unescaped => frame.push_text(&self.unescaped),
            Token::Number(number) => frame.push_number(number),
            Token::Boolean(truth) => frame.push_boolean(truth),
            Token::Null => frame.push_null(),
            Token::Sign(b'[' | b'{') if depth >= self.max_depth => Err(self.too_deep(depth + 1)),
            Token::Sign(b'[') => self.list(frame, depth + 1),
            Token::Sign(b'{') => self.object(frame, depth + 1),
            other => Err(self.expected("value", other)),
        }
    }

    #[cold]
    fn too_deep(&self, depth: usize) -> Fault {
        format!("Found too many nested data structures ({depth}) at character {}", self.character()).into()
    }

    fn list(&mut self, frame: &mut Frame<'_>, depth: usize) -> Outcome {
        let (mut list, mut token) = (List::default(), self.token());
        if matches!(token, Token::Sign(b']')) {
            return list.end(frame);
        }
        loop {
            self.value(frame, token, depth)?;
            list.add(frame)?;
            token = match self.token() {
                Token::Sign(b',') => self.token(),
                Token::Sign(b']') => return list.end(frame),
                other => return Err(self.expected("comma or array end", other)),
            };
        }
    }

    fn object(&mut self, frame: &mut Frame<'_>, depth: usize) -> Outcome {
        frame.push_table(0)?;
        let mut token = self.token();
        if matches!(token, Token::Sign(b'}')) {
            return Ok(());
        }
        loop {
            match token {
                Token::Text(name) => frame.push_text(name)?,
                Token::Unescaped => frame.push_text(&self.unescaped)?,
                other => return Err(self.expected("object key string", other)),
            }
            token = match self.token() {
                Token::Sign(b':') => self.token(),
                other => return Err(self.expected("colon", other)),
            };
            self.value(frame, token, depth)?;
            frame.set_pair()?;
            token = match self.token() {
                Token::Sign(b',') => self.token(),
                Token::Sign(b'}') => return Ok(()),
                other => return Err(self.expected("comma or object end", other)),
            };
        }
    }
}

//! Black-box parser tests. Randomized cases print their seed on failure.

use fastrand::Rng;

use super::*;

const REPLIES: [&str; 12] = [
    "+OK\r\n",
    "-ERR x\r\n",
    ":-1\r\n",
    "$5\r\na\r\nbc\r\n",
    "$0\r\n\r\n",
    "$-1\r\n",
    "*-1\r\n",
    "*0\r\n",
    "*2\r\n$1\r\na\r\n*1\r\n:1\r\n",
    "%1\r\n+a\r\n~1\r\n#t\r\n",
    ">2\r\n_\r\n=7\r\ntxt:a\r\n\r\n",
    "|1\r\n+a\r\n+b\r\n:3\r\n",
];

/// Bytes that have a special meaning in RESP.
const SIGNS: &[u8] = b"-+*$%|>~=!:,(#_0123456789a\r\n\r\n";

/// Appends a random reply, and returns its value.
fn generate(rng: &mut Rng, depth: usize, out: &mut Vec<u8>) -> Value<'static> {
    let text = &SIGNS[rng.usize(..SIGNS.len())..];
    let mut string = |kind: char, prefix: &str| {
        out.extend(
            [format!("{kind}{}\r\n{prefix}", prefix.len() + text.len()).as_bytes(), text, b"\r\n"].concat(),
        );
        text
    };
    let (number, count) = (rng.i64(..) >> rng.u32(..64), rng.usize(..4));
    let (line, value) = match rng.usize(..if depth == 0 { 7 } else { 10 }) {
        0 => return Value::Text(string('$', "")),
        1 => return Value::Text(string('=', "txt:")),
        2 => return Value::Error(string('!', "")),
        3 => (format!(":{number}"), Value::Integer(number)),
        4 => (rng.choice(["_", "$-1", "*-1"]).unwrap().into(), Value::Nil),
        5 => (format!("{}1234567890", rng.choice(['+', ',', '(']).unwrap()), Value::Text(b"1234567890")),
        6 => ("-ERR no".into(), Value::Error(b"ERR no")),
        _ => {
            let (kind, width) = rng.choice([('*', 1), ('~', 1), ('>', 1), ('%', 2), ('|', 2)]).unwrap();
            out.extend(format!("{kind}{count}\r\n").bytes());
            let items = (0..count * width).map(|_| generate(rng, depth - 1, out)).collect();
            return if kind == '|' { generate(rng, depth - 1, out) } else { Value::List(items) };
        }
    };
    out.extend((line + "\r\n").bytes());
    value
}

/// Scans `bytes` as if they arrived in random pieces.
fn scan_in_pieces(rng: &mut Rng, bytes: &[u8], max: usize) -> Result<Option<usize>, BadReply> {
    let (mut scanner, mut arrived) = (Scanner::default(), 0);
    loop {
        arrived = bytes.len().min(arrived + rng.usize(..8));
        match scanner.scan_within(&bytes[..arrived], max) {
            Ok(None) if arrived < bytes.len() => {}
            outcome => return outcome,
        }
    }
}

#[test]
fn a_reply_ends_at_its_last_byte_however_it_arrives() {
    let mut scanner = Scanner::default();
    for reply in REPLIES {
        let followed = format!("{reply}+next\r\n");
        assert_eq!(scanner.scan(followed.as_bytes()), Ok(Some(reply.len())), "{reply:?}");
        for length in 0..reply.len() {
            assert_eq!(scanner.scan(&reply.as_bytes()[..length]), Ok(None), "{reply:?} cut at {length}");
        }
        assert_eq!(scanner.scan(reply.as_bytes()), Ok(Some(reply.len())), "{reply:?}");
    }
}

#[test]
fn other_protocols_are_refused() {
    for bytes in
        ["HTTP/1.1 400", "$x\r\n", "*99999999999999999999\r\n", "$\r\n", "$-2\r\n", "$1\r\nab\r\n", "+a\n"]
    {
        assert_eq!(Scanner::default().scan(bytes.as_bytes()), Err(BadReply::Malformed), "{bytes:?}");
    }
}

#[test]
fn any_reply_is_read_back_and_fits_a_limit_of_exactly_its_length() {
    for seed in 0..3000 {
        let (rng, mut bytes) = (&mut Rng::with_seed(seed), Vec::new());
        let value = generate(rng, 4, &mut bytes);
        let length = bytes.len();
        generate(rng, 1, &mut bytes);
        assert_eq!(Value::parse(&bytes), value, "seed {seed}");
        assert_eq!(Value::take(&mut &bytes[..rng.usize(..length)]), Err(BadReply::Incomplete), "seed {seed}");
        assert_eq!(scan_in_pieces(rng, &bytes, length), Ok(Some(length)), "seed {seed}");
        assert_eq!(scan_in_pieces(rng, &bytes, length - 1), Err(BadReply::TooLarge), "seed {seed}");
    }
}

#[test]
fn damaged_replies_never_panic_and_any_split_gives_the_same_result() {
    for seed in 0..20_000 {
        let (rng, mut bytes) = (&mut Rng::with_seed(seed), Vec::new());
        generate(rng, 3, &mut bytes);
        for _ in 0..rng.usize(1..10) {
            let at = rng.usize(..bytes.len());
            let byte = if rng.u8(..8) == 0 { rng.u8(..) } else { *rng.choice(SIGNS).unwrap() };
            bytes.splice(at..at + rng.usize(..2), vec![byte; rng.choice([1, 1, 1, 18]).unwrap()]);
        }
        let max = if rng.bool() { usize::MAX } else { rng.usize(1..100) };
        let whole = Scanner::default().scan_within(&bytes, max);
        assert_eq!(scan_in_pieces(rng, &bytes, max), whole, "seed {seed}");
        let mut rest = bytes.as_slice();
        if Value::take(&mut rest).is_ok() {
            assert_eq!(Scanner::default().scan(&bytes), Ok(Some(bytes.len() - rest.len())), "seed {seed}");
        }
    }
}

#[test]
fn depth_limits_a_value_and_not_the_scanner() {
    for start in ["*1\r\n", "|0\r\n"] {
        let nested = |depth| start.repeat(depth) + ":1\r\n";
        assert!(Value::take(&mut nested(16).as_bytes()).is_ok());
        let deep = nested(100_000);
        assert_eq!(Value::take(&mut deep.as_bytes()), Err(BadReply::TooLarge));
        assert_eq!(Scanner::default().scan(deep.as_bytes()), Ok(Some(deep.len())));
    }
}

/// Overwrites the bytes already scanned, so that a scanner that reread them would fail.
#[test]
fn items_and_long_lines_are_not_read_again() {
    for (start, piece, garbage) in [("*1000\r\n", ":1\r\n", b'?'), ("+", "text", b'\n')] {
        let (mut scanner, mut bytes) = (Scanner::default(), start.as_bytes().to_vec());
        for _ in 0..999 {
            bytes.extend(piece.bytes());
            assert_eq!(scanner.scan(&bytes), Ok(None));
            bytes[1..].fill(garbage);
        }
    }
}

#[test]
fn both_ways_write_the_same_request() {
    let expected = b"*4\r\n$2\r\nKV\r\n$3\r\nMAP\r\n$2\r\n17\r\n$2\r\n\xff\n\r\n";
    assert_eq!(request(&[b"KV", b"MAP", b"17", b"\xff\n"]), expected);
    assert_eq!(Command::new("KV MAP").arg(17).bytes(b"\xff\n").finish(), expected);
}

#[cfg(feature = "blocking")]
#[test]
fn a_blocking_read_leaves_what_follows_the_reply() {
    let bytes = REPLIES.concat();
    for size in 1..20 {
        let mut input = std::io::BufReader::with_capacity(size, bytes.as_bytes());
        for reply in REPLIES {
            assert_eq!(
                blocking::read_reply(&mut input, 100).unwrap().0,
                reply.as_bytes(),
                "in pieces of {size}"
            );
        }
        assert_eq!(
            blocking::read_reply(&mut input, 100).unwrap_err().kind(),
            std::io::ErrorKind::UnexpectedEof
        );
    }
}

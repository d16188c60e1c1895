//! Handles the arguments of blocking commands that are relative to when a node receives them: the timeout,
//! and the IDs `$` and `+`.

use kv_data::command::Args;

use crate::freshness::Micros;

/// The minimum timeout to send. A server could round a shorter one down to 0 and block forever.
const SHORTEST_MS: u64 = 10;

/// The timeout of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeout {
    /// The index of the argument.
    pub place: usize,
    millis: u64,
    is_in_seconds: bool,
}

impl Timeout {
    /// Finds a request's timeout. Returns `None` if it blocks indefinitely, is malformed, or is an unknown
    /// command.
    pub fn of(name: &str, args: Args<'_>) -> Option<Self> {
        let (place, is_in_seconds) = match name {
            "blpop" | "brpop" | "brpoplpush" | "blmove" | "bzpopmin" | "bzpopmax" => (args.len() - 1, true),
            "blmpop" | "bzmpop" => (1, true),
            "xread" | "xreadgroup" => (block_option(args)?, false),
            _ => return None,
        };
        let millis = match is_in_seconds {
            true => {
                Some(args.text(place).ok()?.parse::<f64>().ok()? * 1000.0).filter(|it| it.is_finite())? as u64
            }
            false => u64::try_from(args.integer(place).ok()?).ok()?,
        };
        (1..1 << 48).contains(&millis).then_some(Self { place, millis, is_in_seconds })
    }

    /// Formats the timeout that remains after `waited`.
    pub fn after(self, waited: Micros) -> String {
        let left = self.millis.saturating_sub(waited / 1000).max(SHORTEST_MS);
        if self.is_in_seconds { format!("{}.{:03}", left / 1000, left % 1000) } else { left.to_string() }
    }
}

/// The index of the `BLOCK` value in `XREAD` or `XREADGROUP`, ignoring any stream, group or consumer named
/// "block".
pub fn block_option(args: Args<'_>) -> Option<usize> {
    let (mut index, mut found) = (1, None);
    while index + 1 < args.len() && !args.is(index, "streams") {
        found = args.is(index, "block").then_some(index + 1).or(found);
        index += match args.at(index).to_ascii_lowercase().as_slice() {
            b"group" => 3,
            b"noack" => 1,
            _ => 2,
        };
    }
    found
}

/// The key and ID indices of each `XREAD` stream whose ID is `$` or `+`. `keys` holds the indices of all
/// keys.
pub fn relative_ids(args: Args<'_>, keys: &[usize]) -> Vec<(usize, usize)> {
    let places = keys.iter().map(|key| (*key, key + keys.len()));
    places.filter(|(_, id)| matches!(args.at(*id), b"$" | b"+")).collect()
}

/// Resolves `$` or `+` given the ID of the stream's last entry. `+` is kept if the stream has entries,
/// because it then does not block.
pub fn fixed_id<'a>(id: &'a [u8], last: Option<&'a [u8]>) -> &'a [u8] {
    match last {
        None => b"0-0",
        Some(last) if id == b"$" => last,
        Some(_) => id,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_found_and_shortened() {
        for (request, left) in [
            ("blpop a 5 3", Some((3, "1.500"))),
            ("blmove a b left right 1.2", Some((5, "0.010"))),
            ("bzmpop 60 1 a min", Some((1, "58.500"))),
            ("xread count 2 block 2000 streams a $", Some((4, "500"))),
            ("xreadgroup group block streams noack block 2000 streams a >", Some((6, "500"))),
            ("xread streams block 2000", None),
            ("blpop a 0", None),
            ("blpop a -1", None),
            ("blpop a inf", None),
            ("blpop a 1e30", None),
        ] {
            let words: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
            let timeout = Timeout::of(request.split(' ').next().unwrap(), Args::new(&words));
            let found = timeout.map(|timeout| (timeout.place, timeout.after(1_500_000)));
            assert_eq!(found, left.map(|(place, text)| (place, text.to_owned())), "{request}");
        }
    }
}

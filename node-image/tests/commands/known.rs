//! Known differences from other servers' replies. docs/reference/compatibility.md lists those for Valkey.

use kv_node::resp::{parse_f64, parse_i64};
use kv_testkit::commands::generate::expires_soon;
use kv_testkit::commands::reply::Reply;

use Kind::{Redis7, Redis8, Valkey};

/// The reference servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Redis 7.0, as packaged by Debian.
    Redis7,
    /// Redis 8.8 or later.
    Redis8,
    /// Valkey 9.1 or later.
    Valkey,
}

/// Each entry is (server, command name prefix, required argument, prefix of their reply, prefix of our
/// reply).
const REPLIES: &[(Kind, &str, &str, &str, &str)] = &[
    // Redis 7 parses an empty string as 0, whereas Valkey rejects it.
    (Valkey, "SORT", "", "-ERR One or more scores can't be converted", ""),
    // Valkey finds no last entry if no entry has the stream's last ID.
    (Valkey, "XREAD", "+", "*-1", "*["),
    (Valkey, "XREAD", "+", "_", "%["),
    (Redis7, "GEO", "", "-ERR could not decode requested zset member", "-ERR member "),
    (Redis7, "GEO", "", "-ERR exactly one of BYRADIUS and BYBOX", "-ERR exactly one of BYRADIUS, BYBOX and"),
    (Redis7, "B", "", "-ERR timeout is negative", "-ERR timeout is out of range"),
    (Redis7, "XREAD", "", "-ERR Unbalanced XREAD list", "-ERR Unbalanced 'xread"),
    // Like Valkey, the node rejects these arguments before looking up keys.
    (Redis7, "GETEX", "", "", "-ERR invalid expire time"),
    (Redis7, "GETEX", "", "", "-ERR value is not an integer"),
    (Redis7, "SCAN", "TYPE", "", "-ERR unknown type name"),
    (Redis7, "", "", "", "-ERR invalid cursor"),
    (Redis8, "SORT", "", "-ERR One or more scores can't be converted", ""),
    // Valkey rejects a comparison option combined with the options listed here.
    (Redis8, "SET", "NX", "", "-ERR syntax error"),
    (Redis8, "SET", "XX", "", "-ERR syntax error"),
    (Redis8, "SCAN", "TYPE", "", "-ERR unknown type name"),
    (Redis8, "", "", "", "-ERR invalid cursor"),
    // Redis 8 rejects repeated options, and looks up the stream before parsing IDs.
    (Redis8, "HSETEX", "", "-ERR Only one of", ""),
    (Redis8, "HGETEX", "", "-ERR Only one of", ""),
    (Redis8, "XDELEX", "", "*[:-1", "-ERR Invalid stream ID"),
    (Redis8, "XACKDEL", "", "*[:-1", "-ERR Invalid stream ID"),
    // Valkey accepts later expiry times for fields.
    (Redis8, "HPEXPIREAT", "9223372036854775807", "-ERR invalid expire time", "*["),
    // Redis 8 has more fields, and does not record the gaps left by trimming with ACKED.
    (Redis8, "XINFO", "STREAM", "", ""),
];

/// Whether the difference between two replies is a known one.
pub fn is_listed(server: Kind, command: &[Vec<u8>], theirs: &Reply, ours: &Reply) -> bool {
    let (theirs, ours) = (format!("{theirs:?}"), format!("{ours:?}"));
    let has = |word: &str| word.is_empty() || command.iter().any(|arg| arg == word.as_bytes());
    // Our error messages and argument validation order follow Valkey.
    (server == Redis8 && theirs.starts_with('-') && ours.starts_with('-'))
        || REPLIES.iter().any(|&(kind, name, word, their_start, our_start)| {
            let is_meant = kind == server && command[0].starts_with(name.as_bytes()) && has(word);
            is_meant && theirs.starts_with(their_start) && ours.starts_with(our_start)
        })
}

/// Whether the server supports the options used by templates with this tag.
pub fn has_options(server: Kind, mark: &str) -> bool {
    matches!(
        (mark, server),
        ("", _) | ("@newer", Redis8 | Valkey) | ("@redis8", Redis8) | ("@valkey", Valkey)
    )
}

/// Whether to skip a command because its result is known to differ.
pub fn is_left_out(server: Kind, name: &str, command: &[Vec<u8>]) -> bool {
    expires_soon(name, command)
        || (server != Redis8 && is_redis_8_form(name, command))
        || if server == Redis7 { has_changed_since_7(name, command) } else { is_misread(name, command) }
}

/// Whether odd arguments have produced `AGGREGATE COUNT`, or an option after the fields of a hash.
fn is_redis_8_form(name: &str, command: &[Vec<u8>]) -> bool {
    let options = ["NX", "XX", "GT", "LT", "FNX", "FXX", "EX", "PX", "EXAT", "PXAT", "KEEPTTL", "PERSIST"];
    let mut fields = command.iter().skip_while(|arg| *arg != b"FIELDS");
    (name.starts_with('H') && fields.any(|arg| options.iter().any(|option| arg == option.as_bytes())))
        || command.windows(2).any(|pair| pair[0] == b"AGGREGATE" && pair[1] == b"COUNT")
}

/// Whether newer servers misinterpret these arguments.
fn is_misread(name: &str, command: &[Vec<u8>]) -> bool {
    match name {
        // Newer servers mistake a key with this name for the option.
        "HGETEX" | "HSETEX" => command.get(1).is_some_and(|key| key == b"FIELDS"),
        // Redis sends two replies when GET is combined with a digest of the wrong length.
        "SET" => command.windows(2).any(|pair| pair[0].starts_with(b"IFD") && pair[1].len() != 16),
        // Valkey misses locations in a polygon that spans many degrees of longitude, especially near a pole.
        "GEOSEARCH" | "GEOSEARCHSTORE" => longitudes_of_polygon(command) > 90.0,
        // The minimum index overflows in Valkey and selects an element.
        "LINDEX" => command.get(2).is_some_and(|index| parse_i64(index) == Some(i64::MIN)),
        // Valkey truncates this index to 32 bits.
        "LSET" => command
            .get(2)
            .and_then(|index| parse_i64(index))
            .is_some_and(|index| i32::try_from(index).is_err()),
        // A negative offset gives nothing in a small sorted set, but counts from the end in a large one.
        _ if name.starts_with('Z') && name.contains("RANGE") => {
            command.windows(2).any(|pair| pair[0] == b"LIMIT" && pair[1].starts_with(b"-"))
        }
        _ => false,
    }
}

/// The polygon's longitude span in degrees, or 0 if there is no polygon.
fn longitudes_of_polygon(command: &[Vec<u8>]) -> f64 {
    let corners = command.iter().skip_while(|arg| *arg != b"BYPOLYGON").skip(2);
    let longitudes = corners.map_while(|arg| parse_f64(arg)).step_by(2);
    let (west, east) = (longitudes.clone().reduce(f64::min), longitudes.reduce(f64::max));
    east.unwrap_or(0.0) - west.unwrap_or(0.0)
}

fn has_changed_since_7(name: &str, command: &[Vec<u8>]) -> bool {
    match name {
        // Newer versions support WITHSCORE.
        "ZRANK" | "ZREVRANK" => command.len() > 3,
        // Newer versions reject this value as a rank or count.
        "LPOS" | "LREM" => command.iter().any(|arg| *arg == i64::MIN.to_string().as_bytes()),
        // Redis 7.0 looks up the key first, and requires an end index.
        "BITCOUNT" | "BITPOS" => {
            let is_unit = |arg: &Vec<u8>| [&b"BYTE"[..], b"BIT"].contains(&&**arg);
            let numbers = if name == "BITCOUNT" { 2 } else { 3 };
            let rest = command.get(2..).unwrap_or_default();
            let fits = rest.len() <= numbers + 1
                && rest.iter().take(numbers).all(|arg| parse_i64(arg).is_some())
                && rest.iter().skip(numbers).all(is_unit);
            (name == "BITCOUNT" && command.len() == 3) || !fits
        }
        _ => false,
    }
}

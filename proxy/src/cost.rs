//! Estimates from its arguments how many elements a request reads.

use kv_data::command::Args;
use kv_data::resp::{Limits, Parsed, Request, RequestParser};

use crate::table::{Command, Table};

/// Maximum number of elements that a cheap request reads.
const MAX_ELEMENTS: u64 = 1000;

/// Maximum number of elements in a reply that is expected to be short.
const FEW_ELEMENTS: u64 = 100;

/// The commands that can return many elements although they are flagged as fast or as writes.
pub const OTHERS_THAT_RETURN_MANY: [&str; 13] = [
    "mget",
    "hmget",
    "lpop",
    "rpop",
    "spop",
    "zpopmin",
    "zpopmax",
    "lmpop",
    "zmpop",
    "sort",
    "georadius",
    "georadiusbymember",
    "xreadgroup",
];

/// Whether the reply may be long even if all of its elements are short.
#[inline]
pub fn may_be_long(command: &Command, args: Args<'_>) -> bool {
    command.returns_many && elements(command, args).is_none_or(|count| count > FEW_ELEMENTS)
}

/// Whether an encoded read, or a transaction of reads, touches so few elements that it is unlikely to have crashed a
/// node.
pub fn is_cheap(table: &Table, mut bytes: &[u8]) -> bool {
    let (mut total, limits) = (0_u64, Limits::trusted(usize::MAX));
    while !bytes.is_empty() {
        let mut request = Request::default();
        let Ok(Parsed::Complete) = RequestParser::default().parse(bytes, 0, &limits, &mut request) else {
            return false;
        };
        let words: Vec<_> = request.args.iter().filter_map(|range| bytes.get(range.clone())).collect();
        let args = Args::new(&words);
        let Some(count) = table.find(args).and_then(|command| elements(command, args)) else { return false };
        total = total.saturating_add(count);
        bytes = bytes.get(request.end..).unwrap_or_default();
    }
    total <= MAX_ELEMENTS
}

/// An upper bound on the elements that a command reads, if its arguments imply one.
fn elements(command: &Command, args: Args<'_>) -> Option<u64> {
    let option = |name: &str| (2..args.len()).rfind(|index| args.is(*index, name));
    let number = |index: usize| u64::try_from(args.integer(index).ok()?).ok();
    let limit = || number(option("LIMIT")? + 2);
    match command.name.as_str() {
        "zrange" if option("BYSCORE").or(option("BYLEX")).is_some() => limit(),
        "zrangebyscore" | "zrevrangebyscore" | "zrangebylex" | "zrevrangebylex" => limit(),
        "lrange" | "zrange" | "zrevrange" => {
            let (start, stop) = (args.integer(2).ok()?, args.integer(3).ok()?);
            ((start < 0) == (stop < 0)).then(|| start.abs_diff(stop) + 1)
        }
        "scan" | "hscan" | "sscan" | "zscan" => option("COUNT").map_or(Some(10), |index| number(index + 1)),
        "xrange" | "xrevrange" => number(option("COUNT")? + 1),
        "xread" => number(2).filter(|count| args.is(1, "COUNT") && *count > 0),
        "hrandfield" | "srandmember" | "zrandmember" | "lpop" | "rpop" | "spop" | "zpopmin" | "zpopmax" => {
            Some(args.integer(2).map_or(1, i64::unsigned_abs))
        }
        "getrange" | "substr" | "lindex" | "bitcount" | "bitpos" | "geodist" | "geohash" | "geopos"
        | "pfcount" => Some(1),
        "keys" => None,
        _ if command.runs_script => None,
        _ => (command.is_fast || command.keys(args).is_empty()).then(|| args.from(1).len() as u64),
    }
}

//! Checks that no reply of a source makes a parser panic, hang or produce a malformed command.
//!
//! The first byte of an input selects a parser, and the rest is what the server sends.

use std::io::{BufReader, Cursor};

use kv_archive::{Address, Exclude, Method};
use kv_data::command::{Args, row};
use kv_data::rdb::payload::as_snapshot;
use kv_data::resp::encode;
use kv_data::transfer::read_supported_chunks;
use kv_source::{Access, Connection, Extras, Info, Topology};

use crate::read::stream::StreamReader;
use crate::read::{Features, Reader};
use crate::replicate::link::{self, Command};
use crate::writers;

/// A parser, which returns `None` if it rejects its input, and some valid inputs.
type Parser = (fn(&[u8]) -> Option<()>, &'static [&'static [u8]]);

/// The parsers that one fuzzer covers.
pub struct Fuzzer(&'static [Parser]);

/// The parsers of `kv-source`.
pub const SOURCE: Fuzzer = Fuzzer(&[
    (info, &[b"redis_version:7.0.1\r\nrole:slave\r\nmodule:name=search,ver=1\r\ncmdstat_set:calls=2\r\n\
               # Keyspace\r\ndb1:keys=18446744073709551615,expires=1,subexpiry=1\r\n"]),
    (topology, &[b"a 192.0.2.1:1@2,one.example master - 0 1 2 connected 100-16383\n\
                   b :1@2 myself,master - 0 0 1 connected 0-98 99 [7->-a]\n"]),
    (keys, &[b"*2\r\n$1\r\n0\r\n*2\r\n$1\r\na\r\n$1\r\nb\r\n+db1:keys=1\r\n+OK\r\n+hash\r\n-MOVED 1\r\n"]),
    (extras, &[b"+cmdstat_vadd:calls=1\r\n*1\r\n+index\r\n*1\r\n%2\r\n+library_name\r\n+a\r\n+library_code\r\n+#!lua\r\n"]),
]);

/// The parsers of this crate.
pub const MIGRATION: Fuzzer = Fuzzer(&[
    (
        handshake,
        &[b"+OK\r\n-ERR\r\n\n+FULLRESYNC a 9223372036854775807\r\n\n$5\r\n+OK\r\n+OK\r\n+CONTINUE b\r\n"],
    ),
    (command, &[b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$0\r\n\r\n", b"*3\r\n$4\r\nMSET\r\n$1\r\nk\r\n$1\r\nv\r\n"]),
    (
        pages,
        &[
            b"+string\r\n:-1\r\n$1\r\nv\r\n",
            b"+bitmap\r\n:-1\r\n$1\r\nv\r\n",
            b"+ReJSON-RL\r\n:5\r\n$2\r\n{}\r\n",
            b"+list\r\n:-1\r\n*1\r\n$1\r\nv\r\n",
            b"+set\r\n:-1\r\n*2\r\n$1\r\n7\r\n*1\r\n$1\r\nm\r\n-WRONGTYPE\r\n",
            b"+zset\r\n:-1\r\n*2\r\n$1\r\n0\r\n*2\r\n$1\r\nm\r\n$1\r\n1\r\n",
            b"+hash\r\n:-1\r\n*2\r\n$1\r\n0\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n*1\r\n:9\r\n",
        ],
    ),
    (long_string, &[b":3\r\n$2\r\nab\r\n$1\r\nc\r\n", b":9223372036854775807\r\n$1\r\na\r\n$-1\r\n"]),
    (stream, &[STREAM.as_bytes()]),
    (
        dump,
        &[
            b"\x00\xc3\x05\x0a\x00a\xe0\x00\x00\x09\0checksum",
            b"\x04\x01\x01f\x01v\x09\0checksum",
            b"\x05\x01\x01m\0\0\0\0\0\0\xf0\x3f\x09\0checksum",
            b"\x10\x0b\x0b\0\0\0\x02\0\x01\x01\x02\x01\xff\x0a\0checksum",
            b"\x0f\0\0\x05\0\x01\x01g\x05\0\0\0\x09\0checksum",
            b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x05\x02[]\0\x09\0checksum",
        ],
    ),
]);

/// The replies for a stream with two entries, and a deleted entry that is still pending.
const STREAM: &str = "*4\r\n+last-generated-id\r\n+5-0\r\n+entries-added\r\n:3\r\n\
    *1\r\n*6\r\n+name\r\n+g\r\n+last-delivered-id\r\n+3-0\r\n+consumers\r\n:1\r\n\
    *1\r\n*4\r\n+3-0\r\n+c\r\n:1\r\n:1\r\n\
    *2\r\n*2\r\n+2-0\r\n*2\r\n+f\r\n+v\r\n*2\r\n+4-0\r\n*2\r\n+f\r\n+v\r\n\
    *1\r\n*2\r\n+name\r\n+c\r\n\
    *1\r\n*4\r\n+3-0\r\n+c\r\n:1\r\n:1\r\n";

impl Fuzzer {
    pub fn check(&self, data: &[u8]) {
        if let Some((index, input)) = data.split_first() {
            let _ = self.0[usize::from(*index) % self.0.len()].0(input);
        }
    }

    /// Panics if a parser rejects one of its seeds.
    pub fn seeds(&self) -> Vec<Vec<u8>> {
        let mut seeds = Vec::new();
        for (index, (parse, inputs)) in (0..).zip(self.0) {
            for input in *inputs {
                assert!(parse(input).is_some(), "{}", input.escape_ascii());
                seeds.push([&[index], *input].concat());
            }
        }
        seeds
    }
}

fn bulk(text: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", text.len()).as_bytes(), text, b"\r\n"].concat()
}

fn info(text: &[u8]) -> Option<()> {
    let info = Info::new(text);
    let _ = (info.product(), info.major_version(), info.master(), info.bytes(), info.expiring_hashes());
    assert!(info.databases().contains(&0) && info.persistent_keys() <= Some(info.keys()));
    let counters = writers::counters(Address::default(), &info);
    assert!(!counters.has_writes_since(&counters));
    info.modules().last().map(drop)
}

fn topology(text: &[u8]) -> Option<()> {
    let replies = [bulk(b"cluster_enabled:1"), bulk(text)].concat();
    let topology = Topology::seen_by(&mut Connection::replay(&replies), &Access::default()).ok()??;
    assert!(topology.masters.len() > 1 || !topology.may_overlap());
    Some(())
}

fn keys(replies: &[u8]) -> Option<()> {
    let mut connection = Connection::replay(replies);
    let keys = connection.scan(&mut Vec::new(), &[]).ok()?;
    assert_eq!(connection.existing_types(1, &keys).ok()?.len(), keys.len());
    Some(())
}

fn extras(replies: &[u8]) -> Option<()> {
    Extras::default().add(&mut Connection::replay(replies), Method::Scan, &Exclude::default()).ok()
}

fn handshake(replies: &[u8]) -> Option<()> {
    let connection = &mut Connection::replay(replies);
    let position = link::psync(connection, None).ok()?;
    link::await_snapshot(connection).ok()?;
    assert_eq!(link::psync(connection, Some(&position)).ok()?.offset, position.offset);
    Some(())
}

fn command(stream: &[u8]) -> Option<()> {
    let (mut first, mut second, mut encoded) = (Command::default(), Command::default(), Vec::new());
    assert!(first.read(&mut Connection::replay(stream)).ok()? <= stream.len() as u64);
    encode(&mut encoded, &first.words());
    assert_eq!(second.read(&mut Connection::replay(&encoded)).unwrap(), encoded.len() as u64);
    assert_eq!(first.words(), second.words());
    Some(())
}

/// Panics unless the nodes have this command, and accept its number of arguments.
fn check_command(words: &[&[u8]]) -> crate::error::Result<()> {
    row::find(words[0]).unwrap().spec.check(Args::new(words)).unwrap();
    Ok(())
}

fn pages(replies: &[u8]) -> Option<()> {
    let features =
        Features { can_dump: true, has_expiry_times: replies.len().is_multiple_of(2), has_field_ttls: true };
    let mut reader = Reader::new(Connection::replay(replies), features);
    reader.read(0, &[b"k".to_vec()], &mut |_| Ok(()), |_, words| check_command(words)).ok().map(drop)
}

/// Continues after a first page that is longer than the fuzzer's inputs.
fn long_string(replies: &[u8]) -> Option<()> {
    pages(&[b"+string\r\n:-1\r\n", &bulk(&vec![0; kv_data::transfer::CHUNK + 1])[..], replies].concat())
}

fn stream(replies: &[u8]) -> Option<()> {
    let connection = &mut Connection::replay(replies);
    StreamReader { connection, key: b"k", pace: &mut |_| Ok(()) }.read(true, &mut check_command).ok()
}

fn dump(payload: &[u8]) -> Option<()> {
    let snapshot = BufReader::new(as_snapshot(b"k", 1, Cursor::new(payload)).ok()?);
    read_supported_chunks(snapshot, &std::env::temp_dir(), |_, _, _| true, |_| Ok(())).ok().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_testkit::check_seeds;

    #[test]
    fn seeds_are_accepted_and_their_mutations_do_not_panic() {
        check_seeds(|data| SOURCE.check(data), &SOURCE.seeds(), 1000);
        check_seeds(|data| MIGRATION.check(data), &MIGRATION.seeds(), 1000);
    }

    #[test]
    fn impossible_replies_are_rejected() {
        assert_eq!(stream(STREAM.replace("+4-0", "+1-0").as_bytes()), None);
        assert_eq!(stream(STREAM.replace("*2\r\n+f\r\n+v", "*0").as_bytes()), None);
        assert_eq!(
            handshake(b"+\r\n+\r\n+FULLRESYNC a 18446744073709551615\r\n$5\r\n+\r\n+\r\n+CONTINUE\r\n"),
            None
        );
    }
}

//! A command or transaction that is too large for memory. It is spooled to a file, and routed by its keys.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, Write};
use std::ops::Range;
use std::path::Path;

use kv_data::command::{Args, KeySpec, row};
use kv_data::transfer::CHUNK;
use kv_data::transfer::effects::arguments_per_key;

/// Maximum memory for the arguments of one command, apart from the first.
const MAX_ARGUMENTS: usize = 4 << 20;

fn malformed() -> io::Error {
    io::Error::other("the replication stream is malformed")
}

/// Parses a line such as `$5`.
fn number(line: &[u8], marker: u8) -> io::Result<usize> {
    let digits = line.strip_prefix(&[marker]).and_then(|rest| str::from_utf8(rest.trim_ascii_end()).ok());
    digits.and_then(|digits| digits.parse::<u32>().ok()).map(|number| number as usize).ok_or_else(malformed)
}

/// Finds the end of a unit without buffering it.
#[derive(Default)]
struct Framing {
    line: Vec<u8>,
    /// The arguments of the current command that have not begun, and the missing bytes of the current argument.
    arguments: usize,
    bytes: usize,
    /// The first bytes of the current command's arguments.
    prefix: Vec<u8>,
    in_transaction: bool,
}

impl Framing {
    /// Consumes input up to the end of the unit. Returns whether the unit is complete.
    fn consume(&mut self, input: &mut &[u8]) -> io::Result<bool> {
        const PREFIX: usize = 32;
        while !input.is_empty() {
            if self.bytes > 0 {
                let part = input.split_off(..self.bytes.min(input.len())).unwrap_or_default();
                self.prefix.extend(part.iter().take(PREFIX - self.prefix.len()));
                self.bytes -= part.len();
            } else {
                input.read_until(b'\n', &mut self.line)?;
                match (self.line.ends_with(b"\n"), self.arguments) {
                    (false, _) if self.line.len() > PREFIX => return Err(malformed()),
                    (false, _) => break,
                    (true, 0) => self.arguments = number(&self.line, b'*')?,
                    (true, left) => (self.arguments, self.bytes) = (left - 1, number(&self.line, b'$')? + 2),
                }
                self.line.clear();
            }
            if self.arguments + self.bytes == 0 {
                self.in_transaction |= self.prefix.eq_ignore_ascii_case(b"multi\r\n");
                if !self.in_transaction || self.prefix.eq_ignore_ascii_case(b"exec\r\n") {
                    return Ok(true);
                }
                self.prefix.clear();
            }
        }
        Ok(false)
    }
}

pub(super) struct LargeUnit {
    pub file: File,
    pub length: u64,
    framing: Framing,
}

impl LargeUnit {
    pub(super) fn new(scratch: &Path) -> io::Result<Self> {
        Ok(Self { file: tempfile::tempfile_in(scratch)?, length: 0, framing: Framing::default() })
    }

    /// Consumes input up to the end of the unit. Returns whether the unit is complete.
    pub(super) fn append(&mut self, input: &mut &[u8]) -> io::Result<bool> {
        let all = *input;
        let is_complete = self.framing.consume(input)?;
        let (used, _) = all.split_at(all.len() - input.len());
        self.length += used.len() as u64;
        self.file.write_all(used).map(|()| is_complete)
    }

    /// Starts reading the commands of a complete unit.
    pub(super) fn commands(&self) -> io::Result<Commands<'_>> {
        let mut input = BufReader::new(&self.file);
        input.rewind()?;
        Ok(Commands { input, offset: 0, name: Vec::new(), left: 0 })
    }
}

/// A command of a large unit. Its bytes are `header`, followed by `range` of the file.
pub(super) struct Command {
    /// The arguments, without long values. If a key had to be left out, the name is empty, which makes the
    /// command unknown.
    words: Vec<Vec<u8>>,
    pub header: Vec<u8>,
    pub range: Range<u64>,
}

impl Command {
    pub(super) fn with_args<R>(&self, visit: impl FnOnce(Args<'_>) -> R) -> R {
        visit(Args::new(&self.words.iter().map(Vec::as_slice).collect::<Vec<_>>()))
    }
}

/// Reads commands. Those that can be split, such as `MSET`, are returned as one command per key.
pub(super) struct Commands<'a> {
    input: BufReader<&'a File>,
    offset: u64,
    /// The current command, and the number of its unread arguments.
    name: Vec<u8>,
    left: usize,
}

impl Commands<'_> {
    pub(super) fn read(&mut self) -> io::Result<Option<Command>> {
        if self.left == 0 {
            if self.input.fill_buf()?.is_empty() {
                return Ok(None);
            }
            self.left = self.number(b'*')?.checked_sub(1).ok_or_else(malformed)?;
            self.name = self.argument(CHUNK)?.unwrap_or_default();
        }
        let row = row::find(&self.name);
        let count = row.and_then(arguments_per_key).map_or(self.left, |count| count.min(self.left));
        self.left -= count;
        let (start, mut words, mut omitted) = (self.offset, vec![self.name.clone()], Vec::new());
        let mut room = MAX_ARGUMENTS;
        for index in 1..=count {
            let word = self.argument(if index == 1 { usize::MAX } else { CHUNK.min(room) })?;
            if room > 0 {
                omitted.extend(word.is_none().then_some(index));
                room = room.saturating_sub(word.as_ref().map_or(0, Vec::len).min(CHUNK) + 64);
                words.push(word.unwrap_or_default());
            }
        }
        let header =
            [format!("*{}\r\n${}\r\n", count + 1, self.name.len()).as_bytes(), &self.name, b"\r\n"].concat();
        let mut command = Command { words, header, range: start..self.offset };
        let lacks_key = command.with_args(|args| match row.map(|row| row.spec.keys) {
            None | Some(KeySpec::FIRST) => false,
            Some(keys) => room == 0 || keys.indices(args).any(|index| omitted.binary_search(&index).is_ok()),
        });
        if lacks_key {
            command.words = vec![Vec::new()];
        }
        Ok(Some(command))
    }

    fn number(&mut self, marker: u8) -> io::Result<usize> {
        let mut line = Vec::new();
        self.offset += self.input.read_until(b'\n', &mut line)? as u64;
        number(&line, marker)
    }

    /// Reads an argument, or skips it if it is longer than `limit`.
    fn argument(&mut self, limit: usize) -> io::Result<Option<Vec<u8>>> {
        let length = self.number(b'$')?;
        let mut word = vec![0; if length <= limit { length } else { 0 }];
        self.input.read_exact(&mut word)?;
        self.input.seek_relative((length - word.len() + 2) as i64)?;
        self.offset += length as u64 + 2;
        Ok((length <= limit).then_some(word))
    }
}

#[cfg(test)]
mod tests {
    use kv_data::resp::encode;

    use super::super::slot_spool::parts;
    use super::*;

    #[test]
    fn a_transaction_is_split_by_key_without_loading_its_values() {
        let long = &b"EXEC\r\n".repeat(CHUNK)[..];
        let stream = |commands: &[&[&[u8]]]| {
            let mut bytes = Vec::new();
            commands.iter().for_each(|command| encode(&mut bytes, command));
            bytes
        };
        let (rename, mset): (&[&[u8]], &[&[u8]]) =
            (&[b"RENAME", b"a", long], &[b"MSET", b"a", long, b"b", b"1"]);
        let input = stream(&[&[b"MULTI"], mset, rename, &[b"EXEC"], &[b"PING"]]);
        for size in [7, 1 << 20] {
            let mut unit = LargeUnit::new(&std::env::temp_dir()).unwrap();
            assert!(input.chunks(size).any(|mut piece| unit.append(&mut piece).unwrap()));
            let (mut commands, mut seen, mut bytes) = (unit.commands().unwrap(), Vec::new(), Vec::new());
            while let Some(command) = commands.read().unwrap() {
                seen.push(String::from_utf8(command.words.join(&b' ')).unwrap());
                bytes.extend(command.header);
                bytes.extend(parts(&unit.file, command.range).flat_map(Result::unwrap));
            }
            assert_eq!(seen, ["MULTI", "MSET a ", "MSET b 1", "", "EXEC"]);
            assert!(bytes == stream(&[&[b"MULTI"], &mset[..3], &[b"MSET", b"b", b"1"], rename, &[b"EXEC"]]));
        }
    }
}

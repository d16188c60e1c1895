//! Reads and writes the commands of a replication stream in a scratch file.

use std::io::Read;

use kv_data::command::replicated::Change;
use kv_data::command::row::Row;
use kv_data::command::{Args, DataHandler};
use kv_data::resp::{Limits, Parsed, Request, RequestParser};
use kv_protocol::backup::catalog::Snapshot;

use super::scratch::{Scratch, ScratchFile, ScratchWriter};
use crate::error::{Error, Result};

/// The maximum of the `databases` directive.
const MAX_DATABASES: usize = 1_000_000;

const READ: usize = 256 * 1024;

/// A command that modifies keys.
#[derive(Clone, Copy)]
pub(crate) struct Write<'a> {
    pub db: usize,
    pub row: &'static Row<DataHandler>,
    pub args: Args<'a>,
}

impl<'a> Write<'a> {
    /// If the command is a flush, returns its database, or `None` for all databases.
    pub(super) fn flushed(self) -> Option<Option<usize>> {
        match self.row.spec.name {
            "flushall" => Some(None),
            "flushdb" => Some(Some(self.db)),
            "crdt" if self.args.at(1).is_empty() => kv_data::active::flushed_by(self.args.at(2)),
            _ => None,
        }
    }

    pub(super) fn keys(self) -> impl Iterator<Item = &'a [u8]> {
        self.row.spec.keys.indices(self.args).map(move |index| self.args.at(index))
    }

    /// Whether the command is equivalent to one `DEL` or `SET` for each of its keys. This includes conditional
    /// commands, because they are only replicated if their condition held.
    pub(super) fn is_separable(self) -> bool {
        matches!(self.row.spec.name, "del" | "unlink" | "mset" | "msetnx" | "msetex")
    }

    pub(super) fn reads_by_pattern(self) -> bool {
        self.row.details.reads_by_pattern(self.args)
    }

    /// Whether the result for one key can depend on another key.
    pub(super) fn links_keys(self) -> bool {
        !self.is_separable() && (self.keys().nth(1).is_some() || self.reads_by_pattern())
    }
}

/// The error for a command of the stream `name`. The arguments are user data, so they are not shown.
pub(crate) fn invalid(name: &str, args: Args<'_>) -> Error {
    Error::damaged(name, format!("its command {} cannot be applied", args.at(0).escape_ascii()))
}

/// One shard's stream from its snapshot to the recovery point, or a partition of that stream.
pub(super) struct Commands {
    file: ScratchFile,
    /// Describes the stream in error messages.
    pub name: String,
    pub databases: usize,
    /// The database that is selected at the start.
    db: usize,
}

impl Commands {
    pub(super) fn new(file: ScratchFile, name: String, snapshot: &Snapshot) -> Result<Self> {
        let Snapshot { db, databases, .. } = *snapshot;
        if databases > MAX_DATABASES || db >= databases {
            return Err(Error::damaged(&name, format!("its index selects database {db} of {databases}")));
        }
        Ok(Self { file, name, databases, db })
    }

    pub(super) fn database(&self, args: Args<'_>, index: usize) -> Result<usize> {
        let number = args.integer(index).ok().and_then(|db| usize::try_from(db).ok());
        number.filter(|db| *db < self.databases).ok_or_else(|| invalid(&self.name, args))
    }

    /// Calls `visit` for each command.
    pub(super) fn each(&self, visit: impl FnMut(Args<'_>) -> Result<()>) -> Result<()> {
        parse(self.file.reader()?, &self.name, &self.file.scratch, visit)
    }

    /// Calls `visit` for each command that modifies keys. Returns whether other commands modify function libraries.
    pub(super) fn each_write(&self, mut visit: impl FnMut(Write<'_>) -> Result<()>) -> Result<bool> {
        let (mut db, mut changes_libraries) = (self.db, false);
        self.each(|args| {
            match Change::of(args) {
                Change::Keys(row) => {
                    row.spec.check(args).map_err(|_| invalid(&self.name, args))?;
                    visit(Write { db, row, args })?;
                }
                Change::Nothing if args.is(0, "select") => db = self.database(args, 1)?,
                Change::Nothing => {}
                Change::Libraries => changes_libraries = true,
                Change::Unknown => return Err(Error::Later(self.name.clone())),
            }
            Ok(())
        })?;
        Ok(changes_libraries)
    }
}

/// Calls `visit` for each command in `input`, which error messages refer to as `name`.
pub(crate) fn parse(
    mut input: impl Read,
    name: &str,
    scratch: &Scratch,
    mut visit: impl FnMut(Args<'_>) -> Result<()>,
) -> Result<()> {
    let (mut parser, mut request) = (RequestParser::default(), Request::default());
    let (mut buffer, mut start, limits) = (Vec::new(), 0, Limits::trusted(u32::MAX as usize));
    loop {
        let parsed = parser.parse(&buffer, start, &limits, &mut request);
        if parsed.map_err(|error| Error::damaged(name, error))? == Parsed::Complete {
            let words: Vec<&[u8]> = request.args.iter().filter_map(|word| buffer.get(word.clone())).collect();
            if !words.is_empty() {
                visit(Args::new(&words))?;
            }
            start = request.end;
            continue;
        }
        if start > 0 {
            buffer.drain(..start);
            buffer.shrink_to(4 * READ);
        }
        parser.dropped(std::mem::take(&mut start), &mut request);
        scratch.check_cancelled()?;
        // Applying a command copies its arguments.
        scratch.budget.check(2 * buffer.len())?;
        if input.by_ref().take(READ as u64).read_to_end(&mut buffer).map_err(Error::file(&scratch.dir))? == 0
        {
            return match buffer.is_empty() {
                true => Ok(()),
                false => Err(Error::damaged(name, "the stream ends in the middle of a command")),
            };
        }
    }
}

/// Writes a partition of a stream.
pub(super) struct CommandWriter {
    output: ScratchWriter,
    db: usize,
}

impl CommandWriter {
    pub(super) fn new(scratch: &Scratch) -> Result<Self> {
        Ok(Self { output: scratch.create()?, db: 0 })
    }

    pub(super) fn push(&mut self, db: usize, words: &[&[u8]]) -> Result<()> {
        if std::mem::replace(&mut self.db, db) != db {
            self.push(db, &[b"SELECT", db.to_string().as_bytes()])?;
        }
        self.length(b"*", words.len())?;
        words.iter().try_for_each(|word| {
            self.length(b"$", word.len())?;
            self.output.write(word)?;
            self.output.write(b"\r\n")
        })
    }

    fn length(&mut self, marker: &[u8], length: usize) -> Result<()> {
        self.output.write(marker)?;
        self.output.write(itoa::Buffer::new().format(length).as_bytes())?;
        self.output.write(b"\r\n")
    }

    pub(super) fn finish(self, name: &str, databases: usize) -> Result<Commands> {
        Ok(Commands { file: self.output.finish()?, name: name.to_owned(), databases, db: 0 })
    }
}

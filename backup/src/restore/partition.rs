//! Splits a snapshot and its stream by key hash into partitions that can be replayed independently.

use std::io::BufRead;

use kv_data::keyspace::Keyspace;
use kv_data::rdb::{AuxFields, Dialect, Finisher, Format, RdbErrorKind, RdbWriter};
use kv_data::transfer::{self, RawChunk};

use super::commands::{CommandWriter, Commands, Write};
use super::links::Links;
use super::scratch::{Scratch, ScratchFile, ScratchWriter};
use super::survey::Survey;
use crate::error::{Error, Result};

/// The number of partitions that one split creates.
const FAN_OUT: usize = 32;

/// Size of a snapshot's write buffer.
const PIECE: usize = 16 * 1024;

pub(super) struct Partition {
    pub snapshot: ScratchFile,
    pub commands: Commands,
    /// False if another split would leave all accessed keys in one partition.
    pub is_divisible: bool,
}

impl Partition {
    /// `survey` must describe this partition's commands, and `dialect` its snapshot.
    pub(super) fn split(self, survey: Survey, dialect: Dialect, scratch: &Scratch) -> Result<Vec<Self>> {
        let Self { snapshot, commands, .. } = self;
        let (name, databases) = (&commands.name, commands.databases);
        let links = Links::of(&commands, &survey, scratch)?;
        let mut router = Router { survey: &survey, links, scratch, groups: [Groups::None; FAN_OUT] };

        let create = |_| SnapshotWriter::new(scratch, dialect, databases, survey.is_active);
        let mut writers = (0..FAN_OUT).map(create).collect::<Result<Vec<_>>>()?;
        each_chunk(snapshot.into_reader()?, name, scratch, |chunk| {
            writers.get_mut(router.route(chunk.key)?).map_or(Ok(()), |writer| writer.add(&chunk))
        })?;
        let snapshots = writers.into_iter().map(SnapshotWriter::finish).collect::<Result<Vec<_>>>()?;

        let mut writers = (0..FAN_OUT).map(|_| CommandWriter::new(scratch)).collect::<Result<Vec<_>>>()?;
        commands.each_write(|write| router.distribute(write, &mut writers))?;

        let all = snapshots.into_iter().zip(writers).zip(router.groups);
        all.filter(|(_, groups)| *groups != Groups::None)
            .map(|((snapshot, writer), groups)| {
                let commands = writer.finish(name, databases)?;
                Ok(Self { snapshot, commands, is_divisible: groups == Groups::Several })
            })
            .collect()
    }
}

/// The groups of linked keys in a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Groups {
    None,
    One(u64),
    Several,
}

struct Router<'a> {
    survey: &'a Survey,
    links: Links,
    scratch: &'a Scratch,
    groups: [Groups; FAN_OUT],
}

impl Router<'_> {
    /// Returns the index of the key's partition.
    fn route(&mut self, key: &[u8]) -> Result<usize> {
        let group = self.links.group(self.survey.identity(key)).map_err(Error::file(&self.scratch.dir))?;
        let index = group as usize % FAN_OUT;
        if let Some(groups) = self.groups.get_mut(index).filter(|groups| **groups != Groups::One(group)) {
            *groups = if *groups == Groups::None { Groups::One(group) } else { Groups::Several };
        }
        Ok(index)
    }

    fn distribute(&mut self, write: Write<'_>, writers: &mut [CommandWriter]) -> Result<()> {
        let Write { db, row, args } = write;
        let Some(first) = write.keys().next().filter(|_| write.flushed().is_none()) else {
            return writers.iter_mut().try_for_each(|writer| writer.push(db, args.all()));
        };
        let mut push = |key: &[u8], words: &[&[u8]]| {
            writers.get_mut(self.route(key)?).map_or(Ok(()), |writer| writer.push(db, words))
        };
        if !write.is_separable() {
            return push(first, args.all());
        }
        if matches!(row.spec.name, "del" | "unlink") {
            return write.keys().try_for_each(|key| push(key, &[b"DEL", key]));
        }
        let options = row.spec.keys.indices(args).last().unwrap_or(0) + 2..args.len();
        let options: Vec<_> =
            options.filter(|at| !args.is(*at, "nx") && !args.is(*at, "xx")).map(|at| args.at(at)).collect();
        row.spec.keys.indices(args).try_for_each(|at| {
            push(args.at(at), &[&[&b"SET"[..], args.at(at), args.at(at + 1)][..], &options].concat())
        })
    }
}

/// Calls `visit` for each chunk of a snapshot, which error messages refer to as `name`.
pub(super) fn each_chunk(
    snapshot: impl BufRead,
    name: &str,
    scratch: &Scratch,
    mut visit: impl FnMut(RawChunk<'_>) -> Result<()>,
) -> Result<AuxFields> {
    let mut outcome = Ok(());
    let aux = transfer::read_raw(snapshot, |chunk| {
        outcome = scratch.check_cancelled().and_then(|()| visit(chunk));
        if outcome.is_ok() { Ok(()) } else { Err(RdbErrorKind::Corrupt("the key cannot be written")) }
    });
    outcome.and(aux.map_err(|error| Error::damaged(name, error)))
}

/// Copies some keys of a snapshot to a scratch file.
pub(super) struct SnapshotWriter {
    output: ScratchWriter,
    writer: RdbWriter,
    finisher: Finisher,
}

impl SnapshotWriter {
    pub(super) fn new(
        scratch: &Scratch,
        dialect: Dialect,
        databases: usize,
        is_active: bool,
    ) -> Result<Self> {
        let mut empty = Keyspace::new(databases);
        if is_active {
            // Applying an update needs its key's metadata, but not the version vector of its slot.
            empty.activate();
        }
        Ok(Self {
            output: scratch.create()?,
            writer: RdbWriter::for_keyspace(&AuxFields::default(), &empty).in_dialect(dialect, true),
            finisher: Finisher::new(Format { compress: false, checksum: true }),
        })
    }

    pub(super) fn add(&mut self, chunk: &RawChunk<'_>) -> Result<()> {
        self.writer.write_raw(chunk);
        if self.writer.pending() >= PIECE { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<()> {
        self.output.write(&self.finisher.finish(self.writer.take(), true))
    }

    pub(super) fn finish(mut self) -> Result<ScratchFile> {
        self.writer.finish();
        self.flush()?;
        self.output.write(&self.finisher.end())?;
        self.output.finish()
    }
}

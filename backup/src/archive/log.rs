//! The archived log: segments, and the packs that contain copies of consecutive small segments.
//!
//! A pack lets a restore read many segments with one request. The segments stay in the store until retention deletes
//! them, so either copy can replace the other, and releases that do not know packs can still read the archive.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use futures::future::RemoteHandle;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use kv_archive::Ranges;
use kv_protocol::backup::catalog::Index;
use object_store::PutPayload;
use serde::de::DeserializeOwned;

use super::{Archive, READERS};
use crate::budget::Budget;
use crate::error::{Error, Result};
use crate::store::Listed;

/// Number of segments per directory. Keeps listings short.
pub(super) const IN_FOLDER: u64 = 1000;

/// The maximum number of segments in a pack.
pub(crate) const MAX_PACKED: u64 = 1000;

/// A segment or a pack in the store.
#[derive(Clone, Debug)]
pub(crate) struct LogObject {
    pub first: u64,
    pub last: u64,
    /// The name is relative to the archive.
    pub listed: Listed,
}

impl LogObject {
    fn is_pack(&self) -> bool {
        self.listed.name.starts_with("packs/")
    }

    pub(crate) fn numbers(&self) -> RangeInclusive<u64> {
        self.first..=self.last
    }

    /// Whether this segment is in `range`, and not among the `packed` ones.
    pub(super) fn is_needed(&self, range: &RangeInclusive<u64>, packed: &Ranges) -> bool {
        self.overlaps(range) && packed.first_missing(self.numbers()).is_some()
    }

    fn overlaps(&self, range: &RangeInclusive<u64>) -> bool {
        self.first <= *range.end() && *range.start() <= self.last
    }
}

pub(super) fn segment_name(number: u64) -> String {
    format!("stream/{:09}/{number:012}", number / IN_FOLDER)
}

/// Splits off a field that is preceded by its length.
fn split_field(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<8>()?;
    rest.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)
}

fn field(bytes: Vec<u8>) -> [Vec<u8>; 2] {
    [(bytes.len() as u64).to_le_bytes().to_vec(), bytes]
}

impl Archive {
    pub(crate) fn segment_url(&self, number: u64) -> String {
        self.object_url(&segment_name(number))
    }

    /// Encodes a segment for storage. Every retry of the upload must use the same bytes.
    pub(crate) async fn seal_segment(&self, index: &Index, chunks: Vec<Vec<u8>>) -> Result<PutPayload> {
        let head = field(serde_json::to_vec(index).unwrap_or_default());
        self.seal(segment_name(index.number), head.into_iter().chain(chunks).collect()).await
    }

    pub(crate) async fn put_segment(&self, number: u64, sealed: PutPayload) -> Result<()> {
        self.store.create(&self.name(&segment_name(number)), sealed).await
    }

    /// Stores a pack of the decoded `segments`, whose numbers start at `first`.
    pub(crate) async fn put_pack(&self, first: u64, segments: Vec<Vec<u8>>) -> Result<()> {
        let name = format!("packs/{first:012}-{:012}", first + segments.len() as u64 - 1);
        match self.create(name, segments.into_iter().flat_map(field).collect()).await {
            Err(Error::Taken(_)) => Ok(()),
            outcome => outcome,
        }
    }

    /// Splits a decoded segment into its index, or the fields of the index that `T` has, and its chunk data.
    pub(crate) fn split_segment<'a, T: DeserializeOwned>(
        &self,
        number: u64,
        content: &'a [u8],
    ) -> Result<(T, &'a [u8])> {
        let damaged = |why: &dyn std::fmt::Display| Error::damaged(&self.segment_url(number), why);
        let (json, chunks) = split_field(content).ok_or_else(|| damaged(&"the index is missing"))?;
        Ok((serde_json::from_slice(json).map_err(|error| damaged(&error))?, chunks))
    }

    /// Reads the index of a segment, from a pack if necessary.
    pub(crate) async fn index(&self, number: u64) -> Result<Index> {
        let error = match self.read(segment_name(number)).await {
            Ok(content) => return Ok(self.split_segment(number, &content)?.0),
            Err(error) if error.is_damage() => error,
            Err(error) => return Err(error),
        };
        for pack in self.packs(number..=number).await? {
            match self.read(pack.listed.name.clone()).await.and_then(|content| self.unpack(&pack, &content)) {
                Ok(segments) => {
                    if let Some((_, content)) = segments.iter().find(|(other, _)| *other == number) {
                        return Ok(self.split_segment(number, content)?.0);
                    }
                }
                Err(error) if error.is_damage() => {}
                Err(error) => return Err(error),
            }
        }
        Err(error)
    }

    fn unpack(&self, pack: &LogObject, mut content: &[u8]) -> Result<VecDeque<(u64, Vec<u8>)>> {
        let short = || Error::damaged(&self.object_url(&pack.listed.name), "a segment is missing");
        let segment = |number| {
            let (segment, rest) = split_field(content).ok_or_else(short)?;
            content = rest;
            Ok((number, segment.to_vec()))
        };
        pack.numbers().map(segment).collect()
    }

    /// The number of the newest segment, if there is any.
    pub(crate) async fn last_segment(&self) -> Result<Option<u64>> {
        for folder in self.segment_folders(0..=u64::MAX).await?.into_iter().rev() {
            if let Some(last) = self.segments_in(folder).await?.last().map(|segment| segment.last) {
                return Ok(self.last_packed(last).await?.max(Some(last)));
            }
        }
        self.last_packed(0).await
    }

    /// The newest segment in any pack that reaches `from`.
    pub(crate) async fn last_packed(&self, from: u64) -> Result<Option<u64>> {
        Ok(self.packs(from..=u64::MAX).await?.iter().map(|pack| pack.last).max())
    }

    /// The packs that have segments in `range`, in order.
    pub(super) async fn packs(&self, range: RangeInclusive<u64>) -> Result<Vec<LogObject>> {
        let after = format!("{:012}", range.start().saturating_sub(MAX_PACKED));
        let parse = |listed: Listed| {
            let (first, last) = listed.name.strip_prefix("packs/")?.split_once('-')?;
            let (first, last): (u64, u64) = (first.parse().ok()?, last.parse().ok()?);
            (last.checked_sub(first)? < MAX_PACKED).then_some(LogObject { first, last, listed })
        };
        let packs = self.list("packs", Some(&after)).await?.into_iter().filter_map(parse);
        Ok(packs.filter(|pack| pack.overlaps(&range)).collect())
    }

    /// The existing directories that can have segments in `range`, in order.
    pub(super) async fn segment_folders(&self, range: RangeInclusive<u64>) -> Result<Vec<u64>> {
        let wanted = range.start() / IN_FOLDER..=range.end() / IN_FOLDER;
        let (folders, _) = self.store.list(&self.name("stream")).await?;
        Ok(folders
            .iter()
            .filter_map(|name| name.parse().ok())
            .filter(|folder| wanted.contains(folder))
            .collect())
    }

    pub(super) async fn segments_in(&self, folder: u64) -> Result<Vec<LogObject>> {
        let parse = |listed: Listed| {
            let number = listed.name.rsplit('/').next()?.parse().ok()?;
            (listed.name == segment_name(number)).then_some(LogObject { first: number, last: number, listed })
        };
        Ok(self.list(&format!("stream/{folder:09}"), None).await?.into_iter().filter_map(parse).collect())
    }

    /// The directories, in order, that can have segments of `range` which are not `packed`.
    pub(super) async fn unpacked_folders(
        &self,
        range: RangeInclusive<u64>,
        packed: &Ranges,
    ) -> Result<Vec<u64>> {
        let (start, end) = (*range.start(), *range.end());
        let mut folders = match (end / IN_FOLDER).saturating_sub(start / IN_FOLDER) {
            0 | 1 => (start / IN_FOLDER..=end / IN_FOLDER).collect(),
            _ => self.segment_folders(range).await?,
        };
        folders.retain(|folder| {
            let first = folder * IN_FOLDER;
            packed.first_missing(first.max(start)..=first.saturating_add(IN_FOLDER - 1).min(end)).is_some()
        });
        Ok(folders)
    }

    /// Returns `packs` and the segments in `range` that they do not contain, in order.
    pub(crate) async fn with_segments(
        &self,
        range: RangeInclusive<u64>,
        mut packs: Vec<LogObject>,
    ) -> Result<Vec<LogObject>> {
        let packed: Ranges = packs.iter().map(LogObject::numbers).collect();
        let folders = self.unpacked_folders(range.clone(), &packed).await?;
        let mut listings = stream::iter(folders).map(|folder| self.segments_in(folder)).buffered(READERS);
        while let Some(segments) = listings.try_next().await? {
            packs.extend(segments.into_iter().filter(|segment| segment.is_needed(&range, &packed)));
        }
        packs.sort_by_key(|object| object.first);
        Ok(packs)
    }

    /// The fewest objects that have the existing segments of `range`, in order.
    pub(crate) async fn log_objects(&self, range: RangeInclusive<u64>) -> Result<Vec<LogObject>> {
        self.with_segments(range.clone(), self.packs(range).await?).await
    }
}

/// Reads a range of segments in order, and downloads as many objects ahead as the memory budget allows.
pub(crate) struct LogReader<'a> {
    archive: &'a Archive,
    budget: Budget,
    /// The segments that have not been returned yet.
    rest: RangeInclusive<u64>,
    queued: VecDeque<LogObject>,
    downloads: VecDeque<(LogObject, RemoteHandle<Result<Vec<u8>>>)>,
    downloading_bytes: u64,
    decoded: VecDeque<(u64, Result<Vec<u8>>)>,
}

impl<'a> LogReader<'a> {
    /// Reads the segments of `range` from `objects`, which must be in order.
    pub(crate) fn new(
        archive: &'a Archive,
        range: RangeInclusive<u64>,
        objects: Vec<LogObject>,
        budget: Budget,
    ) -> Self {
        let (downloads, decoded) = (VecDeque::new(), VecDeque::new());
        Self {
            archive,
            budget,
            rest: range,
            queued: objects.into(),
            downloads,
            downloading_bytes: 0,
            decoded,
        }
    }

    /// Returns the next segment's number with its decoded content, or with the reason why it is unreadable. Of
    /// consecutive missing segments, only the first is returned. Fails if the store does.
    pub(crate) async fn next(&mut self) -> Result<Option<(u64, Result<Vec<u8>>)>> {
        while !self.rest.is_empty() {
            let (wanted, end) = (*self.rest.start(), *self.rest.end());
            match self.decoded.front().map(|(number, _)| *number) {
                Some(number) if number < wanted => _ = self.decoded.pop_front(),
                Some(number) if number == wanted => {
                    self.rest.next();
                    return Ok(self.decoded.pop_front());
                }
                None if !self.queued.is_empty() || !self.downloads.is_empty() => self.decode_next().await?,
                later => {
                    self.rest = later.map_or(RangeInclusive::new(1, 0), |number| number..=end);
                    return Ok(Some((wanted, Err(Error::Missing(self.archive.segment_url(wanted))))));
                }
            }
        }
        Ok(None)
    }

    fn start_downloads(&mut self) {
        while self.downloads.len() < self.budget.log_requests() {
            let room = (self.budget.batch() as u64 / 2).saturating_sub(self.downloading_bytes);
            let fits = |object: &mut LogObject| self.downloads.is_empty() || object.listed.bytes <= room;
            let Some(object) = self.queued.pop_front_if(fits) else { break };
            let (store, name) = (self.archive.store.clone(), self.archive.name(&object.listed.name));
            // Each request is a task, so that it makes progress while the caller is busy.
            let (task, download) = async move { store.get(&name).await }.remote_handle();
            tokio::spawn(task);
            self.downloading_bytes += object.listed.bytes;
            self.downloads.push_back((object, download));
        }
    }

    async fn decode_next(&mut self) -> Result<()> {
        self.start_downloads();
        let Some((object, download)) = self.downloads.pop_front() else { return Ok(()) };
        let content = async { self.archive.open(object.listed.name.clone(), download.await?).await }.await;
        self.downloading_bytes -= object.listed.bytes;
        let segments = content.and_then(|content| match object.is_pack() {
            true => self.archive.unpack(&object, &content),
            false => Ok([(object.first, content)].into()),
        });
        match segments {
            Ok(segments) => self.decoded.extend(segments.into_iter().map(|(number, one)| (number, Ok(one)))),
            Err(error) if !error.is_damage() => return Err(error),
            Err(_) if object.is_pack() => {
                let mut objects = self.archive.with_segments(object.numbers(), Vec::new()).await?;
                objects
                    .extend(self.downloads.drain(..).map(|(object, _)| object).chain(self.queued.drain(..)));
                objects.sort_by_key(|object| object.first);
                (self.queued, self.downloading_bytes) = (objects.into(), 0);
            }
            Err(error) => self.decoded.push_back((object.first, Err(error))),
        }
        Ok(())
    }
}

//! Commands that add, read and delete stream entries.

use super::idempotence::{self, IdmpOption};
use super::references::{Done, Policy};
use super::{end, id, ids, invalid_id, reply_entries, reply_entry, reply_id, start, unsigned};
use crate::command::{Args, CommandError, CommandResult, Ctx, Event, LongReply};
use crate::resp::Reply;
use crate::value::stream::{Entry, Marks, Message, Selection, StreamId, Trim};
use crate::value::{LONG, Limits, Stream};

/// Maximum total size in bytes of an entry's fields and values.
const ENTRY_MAX: usize = 1 << 30;

/// Default limits on the number of entries that one approximate trim removes. The first applies if the block size is
/// unlimited, and the second is the overall maximum.
const TRIMMED: (usize, usize) = (10_000, 1_000_000);

/// How to choose the ID of a new entry.
#[derive(Clone, Copy, Debug)]
enum NewId {
    /// From the clock.
    Auto,
    /// The given timestamp, with the next available sequence number.
    Numbered(u64),
    /// Exactly this ID.
    Given(StreamId),
}

impl NewId {
    fn parse(text: &[u8]) -> Result<Self, CommandError> {
        match text {
            b"*" => Ok(Self::Auto),
            [ms @ .., b'-', b'*'] => unsigned(ms).map(Self::Numbered).ok_or_else(invalid_id),
            text => id(text, 0).map(Self::Given),
        }
    }

    /// The ID of the new entry, which follows `last`. `None` if there is no valid ID.
    fn after(self, last: StreamId, now: u64) -> Option<StreamId> {
        match self {
            Self::Auto if now > last.ms => Some(StreamId { ms: now, seq: 0 }),
            Self::Auto => last.next(),
            Self::Numbered(ms) if ms == last.ms => last.seq.checked_add(1).map(|seq| StreamId { ms, seq }),
            Self::Numbered(ms) => Some(StreamId { ms, seq: 0 }),
            Self::Given(id) => Some(id),
        }
        .filter(|id| *id > last)
    }
}

/// What to trim.
#[derive(Clone, Copy, Debug)]
struct Trimming {
    trim: Trim,
    /// Only whole blocks are removed.
    roughly: bool,
    /// Maximum number of entries to remove per call; 0 means no limit.
    max: usize,
}

impl Trimming {
    /// Trims the stream. Returns how many entries were removed.
    fn run(self, stream: &mut Stream) -> usize {
        stream.trim(self.trim, self.roughly, self.max)
    }
}

/// The options of XADD and XTRIM.
#[derive(Clone, Copy, Debug)]
struct Options<'a> {
    idmp: Option<IdmpOption<'a>>,
    trimming: Option<Trimming>,
    must_exist: bool,
    /// How trimming treats entries that consumer groups reference. These keywords are not replicated, because
    /// older servers do not support them.
    policy: Option<Policy>,
    /// The index and parsed value of the ID argument.
    id: Option<(usize, NewId)>,
}

impl<'a> Options<'a> {
    fn parse(args: Args<'a>, adds: bool, obeys: bool) -> Result<Self, CommandError> {
        let mut options = Self { idmp: None, trimming: None, must_exist: false, policy: None, id: None };
        let (mut limit, mut index) = (None, 2);
        while index < args.len() && options.id.is_none() {
            let more = index + 1 < args.len();
            if adds && args.at(index) == b"*" {
                options.id = Some((index, NewId::Auto));
            } else if more && (args.is(index, "MAXLEN") || args.is(index, "MINID")) {
                if options.trimming.is_some() {
                    return Err(CommandError::text(
                        "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
                    ));
                }
                let sign = if index + 2 < args.len() { args.at(index + 1) } else { b"" };
                let value = index + 1 + usize::from(matches!(sign, b"~" | b"="));
                let trim = if args.is(index, "MAXLEN") {
                    max_entries(args, value)?
                } else {
                    Trim::From(id(args.at(value), 0)?)
                };
                options.trimming = Some(Trimming { trim, roughly: sign == b"~", max: 0 });
                index = value;
            } else if more && args.is(index, "LIMIT") {
                index += 1;
                let max = usize::try_from(args.integer(index)?);
                limit = Some(max.map_err(|_| CommandError::text("ERR The LIMIT argument must be >= 0."))?);
            } else if let Some(policy) = Policy::at(args, index).filter(|_| options.policy.is_none()) {
                options.policy = Some(policy);
            } else if adds && args.is(index, "NOMKSTREAM") {
                options.must_exist = true;
            } else if adds && let Some(idmp) = IdmpOption::at(args, index)? {
                if options.idmp.replace(idmp).is_some() {
                    return Err(CommandError::text(
                        "ERR syntax error, IDMP/IDMPAUTO specified multiple times",
                    ));
                }
                index += idmp.values();
            } else if adds {
                options.id = Some((index, NewId::parse(args.at(index))?));
            } else {
                return Err(CommandError::Syntax);
            }
            index += 1;
        }
        if options.idmp.is_some() && !obeys && !matches!(options.id, None | Some((_, NewId::Auto))) {
            return Err(CommandError::text(
                "ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs",
            ));
        }
        options.bound(limit, adds, obeys)?;
        Ok(options)
    }

    /// Returns the trim options under `DELREF` or `ACKED`, which check each entry against the consumer groups.
    fn careful(&self) -> Option<(Policy, Trimming)> {
        self.policy.filter(|policy| *policy != Policy::Keep).zip(self.trimming)
    }

    /// Validates the `LIMIT` option and sets the maximum number of entries that one trim removes.
    fn bound(&mut self, limit: Option<usize>, adds: bool, obeys: bool) -> Result<(), CommandError> {
        let Some(trimming) = &mut self.trimming else {
            return match limit {
                Some(1..) => Err(CommandError::text(
                    "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy",
                )),
                _ if !adds => {
                    Err(CommandError::text("ERR syntax error, XTRIM must be called with a trimming strategy"))
                }
                _ => Ok(()),
            };
        };
        trimming.max = match limit {
            // The node that first ran the command has already applied its own limit.
            _ if obeys => 0,
            Some(_) if !trimming.roughly => {
                return Err(CommandError::text(
                    "ERR syntax error, LIMIT cannot be used without the special ~ option",
                ));
            }
            Some(limit) => limit,
            None if trimming.roughly => match Limits::current().stream_entries.saturating_mul(100) {
                0 => TRIMMED.0,
                max => max.min(TRIMMED.1),
            },
            None => 0,
        };
        Ok(())
    }
}

fn max_entries(args: Args<'_>, index: usize) -> Result<Trim, CommandError> {
    let max = usize::try_from(args.integer(index)?);
    max.map(Trim::Len).map_err(|_| CommandError::text("ERR The MAXLEN argument must be >= 0."))
}

/// `XADD key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [IDMP producer id | IDMPAUTO producer]
/// [MAXLEN | MINID [= | ~] threshold [LIMIT count]] * | id field value ...`
pub(super) fn xadd(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let options = Options::parse(args, true, ctx.settings.obeys)?;
    let (id_at, new_id) = options.id.unwrap_or((args.len(), NewId::Auto));
    let fields = args.from(id_at + 1);
    if fields.is_empty() || !fields.len().is_multiple_of(2) {
        return Err(CommandError::Arity("xadd".to_owned()));
    }
    if matches!(new_id, NewId::Given(StreamId::MIN)) {
        return Err(CommandError::text("ERR The ID specified in XADD must be greater than 0-0"));
    }
    let (at, key) = (ctx.at(), args.at(1));
    let stream = ctx.keyspace.read_value::<Stream>(at, key)?;
    let (last, deduplicates) =
        (stream.map(|stream| stream.marks().last), stream.and_then(Stream::idempotence).is_some());
    if options.must_exist && last.is_none() {
        ctx.reply.nil();
        return Ok(());
    }
    let idmp = options.idmp.map(|idmp| (idmp.producer, idmp.id(fields)));
    let message = idmp.as_ref().map(|(producer, id)| Message { producer, id });
    if let Some(message) = message {
        if matches!(new_id, NewId::Auto) && idempotence::reply_if_duplicate(ctx, key, message)? {
            return Ok(());
        }
        idempotence::check_limits(ctx, key, message, ctx.now)?;
    }
    let last = last.unwrap_or_default();
    if last == StreamId::MAX {
        let text = "ERR The stream has exhausted the last possible ID, unable to add more items";
        return Err(CommandError::text(text));
    }
    let id = new_id.after(last, ctx.now).ok_or(CommandError::text(
        "ERR The ID specified in XADD is equal or smaller than the target stream top item",
    ))?;
    if fields.iter().map(|text| text.len()).sum::<usize>() > ENTRY_MAX {
        return Err(CommandError::text("ERR Elements are too large to be stored"));
    }
    if ctx.keyspace.tier().is_some() {
        ctx.reply.ensure(3 * ctx.keyspace.peek_value::<Stream>(at, key)?.map_or(0, Stream::tail_bytes))?;
    }
    let mut done = None;
    let (len, trimmed) = ctx.keyspace.upsert_value(at, key, |stream: &mut Stream| {
        stream.push(id, fields);
        done = options.careful().map(|(policy, it)| Done::trim(stream, policy, it.trim, it.max));
        let trimmed = options.trimming.filter(|_| done.is_none()).map_or(0, |trimming| trimming.run(stream));
        (stream.len(), trimmed)
    })?;
    if deduplicates || message.is_some() {
        idempotence::note_entry(ctx, key, message, id)?;
    }
    ctx.changed(key, Event::Stream("xadd"), 1);
    reply_id(&mut ctx.reply, id);
    let roughly = options.policy.is_some() || options.trimming.is_some_and(|trimming| trimming.roughly);
    if roughly || !matches!(new_id, NewId::Given(_)) {
        // Propagate an approximate trim as an exact length. Trimming removes the oldest entries first, so
        // replicas and the AOF end up with the same entries.
        let (text, mut digits) = (id.text(), itoa::Buffer::new());
        let exactly: &[&[u8]] = &[b"MAXLEN", b"=", digits.format(len).as_bytes()];
        let idmp = message.filter(|_| roughly).map(|message| [b"IDMP", message.producer, message.id]);
        let idmp = idmp.as_slice().as_flattened();
        let options = match roughly {
            true if trimmed > 0 => exactly,
            true => &[],
            false => args.from(2).get(..id_at - 2).unwrap_or_default(),
        };
        ctx.effects.replicate(&[&[b"XADD", key], idmp, options, &[&text], fields].concat());
    }
    if let Some(done) = done {
        done.replicate(ctx, key);
    }
    Ok(())
}

/// `XTRIM key MAXLEN | MINID [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]`
pub(super) fn xtrim(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let options = Options::parse(args, false, ctx.settings.obeys)?;
    let Some(trimming) = options.trimming else {
        return Err(CommandError::Syntax);
    };
    let (at, key) = (ctx.at(), args.at(1));
    if let Some((policy, Trimming { trim, max, .. })) = options.careful() {
        let done = ctx
            .keyspace
            .modify_value(at, key, |stream: &mut Stream| Done::trim(stream, policy, trim, max))?;
        let done = done.unwrap_or_default();
        done.replicate(ctx, key);
        if done.removed() > 0 {
            ctx.notify(at.db, key, Event::Stream("xtrim"));
        }
        ctx.reply.count(done.removed());
        return Ok(());
    }
    let trimmed =
        ctx.keyspace.modify_value(at, key, |stream: &mut Stream| (trimming.run(stream), stream.len()))?;
    let (trimmed, len) = trimmed.unwrap_or_default();
    ctx.changed(key, Event::Stream("xtrim"), trimmed);
    if (trimming.roughly || options.policy.is_some()) && trimmed > 0 {
        let mut digits = itoa::Buffer::new();
        ctx.effects.replicate(&[b"XTRIM", key, b"MAXLEN", b"=", digits.format(len).as_bytes()]);
    }
    ctx.reply.count(trimmed);
    Ok(())
}

/// `XDEL key id ...`
pub(super) fn xdel(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let at = ctx.at();
    if ctx.keyspace.read_value::<Stream>(at, args.at(1))?.is_none()
        || idempotence::count_replicated_duplicate(ctx, args)?
    {
        ctx.reply.integer(0);
        return Ok(());
    }
    let ids = ids(args.from(2))?;
    let deleted = ctx.keyspace.modify_value(at, args.at(1), |stream: &mut Stream| {
        ids.into_iter().filter(|id| stream.delete(*id)).count()
    })?;
    ctx.changed(args.at(1), Event::Stream("xdel"), deleted.unwrap_or(0));
    ctx.reply.count(deleted.unwrap_or(0));
    Ok(())
}

/// `XRANGE key start end [COUNT count]`, or `backwards`: `XREVRANGE key end start [COUNT count]`
pub(super) fn range(ctx: &mut Ctx<'_>, args: Args<'_>, backwards: bool) -> CommandResult {
    let (start_at, end_at) = if backwards { (3, 2) } else { (2, 3) };
    let (from, to) = (start(args.at(start_at))?, end(args.at(end_at))?);
    let (mut count, mut index) = (usize::MAX, 4);
    while index < args.len() {
        if !args.is(index, "COUNT") || index + 1 >= args.len() {
            return Err(CommandError::Syntax);
        }
        count = usize::try_from(args.integer(index + 1)?).unwrap_or(0);
        index += 2;
    }
    let Some(stream) = ctx.keyspace.read_value::<Stream>(ctx.at(), args.at(1))? else {
        ctx.reply.array(0);
        return Ok(());
    };
    if count == 0 {
        ctx.reply.nil_array();
        return Ok(());
    }
    let (reply, budget) = (&mut ctx.reply, ctx.effects.streaming_budget(ctx.settings));
    let is_written = match backwards {
        false => reply_unless_long(reply, stream.entries(from, to).take(count), budget.is_some()),
        true => reply_unless_long(reply, stream.entries_back(from, to).take(count), budget.is_some()),
    };
    if let Some(budget) = budget.filter(|_| !is_written) {
        let selection = Selection { from, to, count, reverse: backwards };
        let rest = LongReply::of_entries(reply, args.at(1), stream, selection, budget);
        reply.ensure(rest.memory())?;
        ctx.effects.defer(rest);
    }
    Ok(())
}

/// Replies with `entries`. Writes nothing and returns false if the reply should be streamed instead.
fn reply_unless_long<'e>(
    reply: &mut Reply<'_>,
    mut entries: impl Iterator<Item = Entry<'e>> + Clone,
    can_stream: bool,
) -> bool {
    if !can_stream {
        reply_entries(reply, entries);
        return true;
    }
    let (mut all, mut bytes) = (Vec::new(), 0);
    let is_short = entries.all(|entry| {
        all.push(entry);
        bytes += size_of_val(&entry) + entry.size();
        bytes <= LONG
    });
    if is_short {
        reply.array(all.len());
        all.iter().for_each(|entry| reply_entry(reply, entry));
    }
    is_short
}

/// `XSETID key last-id [ENTRIESADDED count] [MAXDELETEDID id]`
pub(super) fn xsetid(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let last = id(args.at(2), 0)?;
    let (mut added, mut deleted, mut index) = (None, StreamId::MIN, 3);
    while index < args.len() {
        if index + 1 >= args.len() {
            return Err(CommandError::Syntax);
        } else if args.is(index, "ENTRIESADDED") {
            let count = u64::try_from(args.integer(index + 1)?);
            added = Some(count.map_err(|_| CommandError::text("ERR entries_added must be positive"))?);
        } else if args.is(index, "MAXDELETEDID") {
            deleted = id(args.at(index + 1), 0)?;
            if last < deleted {
                return Err(CommandError::text(
                    "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
                ));
            }
        } else {
            return Err(CommandError::Syntax);
        }
        index += 2;
    }
    let (at, key) = (ctx.at(), args.at(1));
    let stream = ctx.keyspace.read_value::<Stream>(at, key)?.ok_or(CommandError::NoSuchKey)?;
    if last < stream.marks().deleted {
        let text = "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id";
        return Err(CommandError::text(text));
    }
    if stream.top().is_some_and(|top| last < top) {
        let text = "ERR The ID specified in XSETID is smaller than the target stream top item";
        return Err(CommandError::text(text));
    }
    if added.is_some_and(|added| stream.len() as u64 > added) {
        let text = "ERR The entries_added specified in XSETID is smaller than the target stream length";
        return Err(CommandError::text(text));
    }
    ctx.keyspace.modify_silently(at, key, |stream: &mut Stream| {
        stream.set_marks(|marks| {
            let deleted = if deleted == StreamId::MIN { marks.deleted } else { deleted };
            *marks = Marks { last, deleted, added: added.unwrap_or(marks.added), ..*marks };
        });
    })?;
    ctx.changed(key, Event::Stream("xsetid"), 1);
    ctx.reply.ok();
    Ok(())
}

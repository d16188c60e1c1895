//! Builds the CROSSSLOT error for keys that must be used atomically, and suggests a key group that would
//! avoid it.

use std::time::Instant;

use kv_data::command::Args;
use kv_data::resp::{Limits, Parsed, Request, RequestParser};
use kv_types::key_groups::advice::{MOST_PREFIXES, Occasion, Way, error_hint};

use super::serve::Serve;
use crate::plan::{Handling, Pops};
use crate::shared::lock;
use crate::table::Command;
use crate::view::View;

/// Maximum number of keys examined per rejected command.
const MAX_KEYS: usize = 1024;

/// Redisson 4 detects a cluster at startup by sending a script with these keys.
const REDISSON_PROBE: [&[u8]; 2] = [b"test1", b"test2"];

/// The error with the given advice.
pub(super) fn error(hint: &str) -> String {
    format!(
        "CROSSSLOT Keys in request don't hash to the same slot, and the proxy cannot make this atomic \
         across several slots: {hint}"
    )
}

/// Parses a buffer of encoded requests into their arguments.
fn requests(bytes: &[u8]) -> impl Iterator<Item = Vec<&[u8]>> {
    let mut start = 0;
    std::iter::from_fn(move || {
        let mut request = Request::default();
        let parsed = RequestParser::default().parse(bytes, start, &Limits::trusted(usize::MAX), &mut request);
        start = request.end;
        let words = request.args.into_iter().filter_map(|range| bytes.get(range));
        matches!(parsed, Ok(Parsed::Complete)).then(|| words.collect())
    })
}

/// The keys that determine a command's slot.
fn keys<'a>(view: &View, command: &Command, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> {
    let keys = command.keys(args).into_iter().take(MAX_KEYS).map(move |at| args.at(at));
    keys.filter(|key| command.is_routed_by(key, view.kind.is_kv))
}

impl Serve<'_> {
    /// Rejects a request whose keys span slots, or are in a different slot from the client's watched or
    /// queued keys.
    #[cold]
    pub fn refuse_cross_slot(&mut self, command: &Command, args: Args<'_>) {
        // The rejected commands of a transaction count as one request.
        let open = self.client.extras.as_mut().and_then(|extras| extras.transaction.as_mut());
        let now = open.map_or_else(Instant::now, |open| *open.refused_at.get_or_insert_with(Instant::now));
        let (view, extras) = (&self.hub.view, self.client.extras.as_deref());
        let transaction = extras.and_then(|extras| extras.transaction.as_ref());
        let is_bound = transaction.is_some() || command.name == "watch";
        let watched = extras.and_then(|extras| extras.watch.as_ref()).filter(|_| is_bound);
        let queued = transaction.iter().flat_map(|open| requests(open.requests()).skip(1));
        let queued: Vec<_> = queued.take(MOST_PREFIXES).collect();
        let queued = queued.iter().map(|words| Args::new(words));
        let all: Vec<_> =
            queued.filter_map(|args| Some((view.table.find(args)?, args))).chain([(command, args)]).collect();
        let (shared, identity, groups) = (&self.hub.shared, &self.client.profile.identity, &view.kind.groups);
        let own: Vec<_> = keys(view, command, args).collect();
        let has_one_slot = own.iter().map(|key| groups.slot(key)).is_sorted_by(|one, other| one == other);
        let is_unwatched = transaction.is_some() && watched.is_none();
        let is_splittable = match transaction {
            Some(_) => is_unwatched && (has_one_slot || matches!(command.handling, Handling::Split(_))),
            None => Pops::suit(&command.name),
        };
        let way = match is_unwatched {
            true => Way::of_transaction(all.iter().map(|(command, _)| command.name.as_str())),
            false => Way::Atomic,
        };
        let keys = if is_unwatched && self.hub.splits_for(identity) {
            own
        } else {
            let keys = all.iter().flat_map(|(command, args)| keys(view, command, *args));
            watched.map(|watch| watch.key()).into_iter().chain(keys).collect()
        };
        let user = String::from_utf8_lossy(identity.user());
        let splittable_for = is_splittable.then_some((&*user, identity.db.cast_unsigned()));
        let occasion = Occasion { splittable_for, ..Occasion::new(way, now) };
        // Key groups do not apply to shard channels.
        let has_channel =
            all.iter().any(|(command, args)| !command.has_keys() && !command.keys(*args).is_empty());
        let groups = (view.kind.is_kv && !has_channel).then_some(groups);
        if let Some(groups) = groups {
            lock(&shared.advice).note_refusal(&keys, groups, occasion);
        }
        let constraints = lock(&shared.advice).constraints();
        let mut error = error(&error_hint(groups, &constraints, &shared.split, &keys, occasion));
        if is_unwatched && !is_splittable {
            error.push_str(". Split does not help, because this command cannot be split");
        }
        if command.name.starts_with("eval") && keys == REDISSON_PROBE {
            return self.refuse_probe(error);
        }
        self.refuse(error);
    }

    /// `PROXY ADVICE constraints`, which only the operator sends.
    pub fn exchange_advice(&mut self, args: Args<'_>) {
        let (shared, groups) = (&self.hub.shared, &self.hub.view.kind.groups);
        let report = serde_json::from_slice(args.at(2)).map(|constraints| {
            lock(&shared.advice).exchange(constraints, groups, shared.split.clone(), Instant::now())
        });
        match report.and_then(|report| serde_json::to_vec(&report)) {
            Ok(report) => self.answer(|reply| reply.bulk(&report)),
            Err(error) => self.refuse(format!("ERR invalid argument of PROXY ADVICE: {error}")),
        }
    }
}

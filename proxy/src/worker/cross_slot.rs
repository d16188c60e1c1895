//! Builds the CROSSSLOT error for keys that must be used atomically, and suggests a key group that would
//! avoid it.

use kv_core::key_groups::advice::{MOST_PREFIXES, Way, remedy};
use kv_data::command::Args;
use kv_data::resp::{Limits, Parsed, Request, RequestParser};

use super::serve::Serve;
use crate::table::Command;
use crate::view::View;

/// The error for these keys.
pub(super) fn error<'a>(view: &View, keys: impl IntoIterator<Item = &'a [u8]>, way: Way) -> String {
    format!(
        "CROSSSLOT Keys in request don't hash to the same slot, and the proxy cannot make this atomic \
         across several slots: {}",
        remedy(view.kind.is_kv.then_some(&view.kind.groups), keys, way)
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

impl Serve<'_> {
    /// Rejects a request whose keys span slots, or are in a different slot from the client's watched or
    /// queued keys.
    #[cold]
    pub fn refuse_cross_slot(&mut self, command: &Command, args: Args<'_>) {
        let (view, extras) = (&self.hub.view, self.client.extras.as_deref());
        let transaction = extras.and_then(|extras| extras.transaction.as_ref());
        let is_bound = transaction.is_some() || command.name == "watch";
        let watched = extras.and_then(|extras| extras.watch.as_ref()).filter(|_| is_bound);
        let queued = transaction.iter().flat_map(|open| requests(open.requests()).skip(1));
        let queued: Vec<_> = queued.take(MOST_PREFIXES).collect();
        let queued = queued.iter().map(|words| Args::new(words));
        let all: Vec<_> =
            queued.filter_map(|args| Some((view.table.find(args)?, args))).chain([(command, args)]).collect();
        let way = match (transaction, watched) {
            (Some(_), None) => Way::of_transaction(all.iter().map(|(command, _)| command.name.as_str())),
            _ => Way::Atomic,
        };
        let keys =
            all.iter().flat_map(|(command, args)| command.keys(*args).into_iter().map(|at| args.at(at)));
        let error = error(view, watched.map(|watch| watch.key()).into_iter().chain(keys), way);
        self.refuse(error);
    }
}

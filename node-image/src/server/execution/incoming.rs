//! Transactions received from the upstream. Each is buffered until its `EXEC` arrives and then applied
//! atomically, so clients never see a partial transaction, and an incomplete one has no effect.

use smallvec::SmallVec;

use super::propagate::is_known;
use crate::command::Args;
use crate::resp::{Limits, Parsed, Request, RequestParser};
use crate::server::{ClientKey, Server};

/// A transaction is buffered in pieces of this size, unless a single command is larger. Each piece is freed
/// once it is in the backlog and the AOF.
const PIECE: usize = 64 * 1024;

/// A transaction whose `EXEC` has not arrived yet.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    /// The raw bytes, split at command boundaries.
    pieces: Vec<Vec<u8>>,
    bytes: usize,
    /// The error for the first command that cannot be applied.
    error: Option<String>,
}

impl Incoming {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn push(&mut self, command: &[u8]) {
        self.bytes += command.len();
        match self.pieces.last_mut() {
            Some(last) if last.len() + command.len() <= PIECE => last.extend_from_slice(command),
            full => {
                full.into_iter().for_each(Vec::shrink_to_fit);
                self.pieces.push(command.to_vec());
            }
        }
    }

    /// Calls `apply` for each command between `MULTI` and `EXEC`. Applies nothing if any command is known to
    /// be invalid.
    fn try_for_each(&self, mut apply: impl FnMut(Args<'_>) -> Result<(), String>) -> Result<(), String> {
        const LIMITS: Limits = Limits::trusted(usize::MAX / 4);
        self.error.clone().map_or(Ok(()), Err)?;
        let (mut parser, mut request) = (RequestParser::default(), Request::default());
        for piece in &self.pieces {
            let mut start = 0;
            while parser.parse(piece, start, &LIMITS, &mut request).map_err(|error| error.to_string())?
                == Parsed::Complete
            {
                let words = request.args.iter().filter_map(|range| piece.get(range.clone()));
                let words: SmallVec<[_; 8]> = words.chain(request.inline.iter().map(Vec::as_slice)).collect();
                let args = Args::new(&words);
                if !is_only(args, "multi") && !is_only(args, "exec") {
                    apply(args)?;
                }
                start = request.end;
            }
        }
        Ok(())
    }
}

fn is_only(args: Args<'_>, name: &str) -> bool {
    args.len() == 1 && args.is(0, name)
}

impl Server {
    /// Handles an upstream command that is part of a transaction. Returns false for other commands.
    pub(super) fn apply_transaction(&mut self, key: ClientKey, args: Args<'_>, bytes: &[u8]) -> bool {
        let Some(client) = self.clients.get_mut(key) else { return true };
        let Some(incoming) = client.session.as_mut().and_then(|session| session.incoming.as_mut()) else {
            let begins = is_only(args, "multi");
            if begins {
                client.session.get_or_insert_default().incoming.get_or_insert_default().push(bytes);
            }
            return begins;
        };
        incoming.push(bytes);
        if is_only(args, "exec") {
            let whole = std::mem::take(incoming);
            client.session = None;
            self.apply_whole(key, whole);
        } else if incoming.error.is_none() {
            incoming.error = is_known(args).err();
        }
        true
    }

    fn apply_whole(&mut self, key: ClientKey, whole: Incoming) {
        if let Err(text) = whole.try_for_each(|args| self.apply_command(key, args)) {
            return self.refuse_stream(key, &text);
        }
        let mut pieces = whole.pieces.into_iter();
        self.log.pass_on(&pieces.next().unwrap_or_default());
        for piece in pieces {
            self.log.pass_on_rest(&piece);
            if self.storage.is_tiered() {
                self.spill_if_behind();
            }
            self.watch_memory();
        }
    }
}

//! Buffers a transaction from the upstream until its `EXEC` arrives.

use smallvec::SmallVec;

use crate::command::Args;
use crate::resp::{Limits, Parsed, Request, RequestParser};

/// A transaction is buffered in pieces of this size, unless a single command is larger. Each piece is freed
/// once it is in the backlog and the AOF.
const PIECE: usize = 64 * 1024;

/// A transaction whose `EXEC` has not arrived yet.
#[derive(Debug, Default)]
pub(in crate::server) struct Incoming {
    /// The raw bytes, split at command boundaries.
    pub(in crate::server) pieces: Vec<Vec<u8>>,
    bytes: usize,
    /// The error for the first command that cannot be applied.
    pub(in crate::server) error: Option<String>,
}

impl Incoming {
    pub(in crate::server) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(in crate::server) fn push(&mut self, command: &[u8]) {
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
    pub(in crate::server) fn try_for_each(
        &self,
        mut apply: impl FnMut(Args<'_>) -> Result<(), String>,
    ) -> Result<(), String> {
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

pub(in crate::server) fn is_only(args: Args<'_>, name: &str) -> bool {
    args.len() == 1 && args.is(0, name)
}

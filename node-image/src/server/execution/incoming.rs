//! Transactions received from the upstream. Each is buffered until its `EXEC` arrives and then applied
//! atomically, so clients never see a partial transaction, and an incomplete one has no effect.

use super::propagate::is_known;
use crate::command::Args;
use crate::server::clients::incoming::{Incoming, is_only};
use crate::server::{ClientKey, Server};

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

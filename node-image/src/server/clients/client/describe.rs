//! Formats a client for `CLIENT LIST`.

use std::time::Instant;

use super::{Blocked, Client, Kind, Session};
use crate::resp::Protocol;
use crate::server::clients::session::Transaction;
use crate::server::clients::subscriptions::Scope;
use crate::server::clients::tracker::Mode;

impl Client {
    /// The ID of the client that invalidations are redirected to: 0 if they are not redirected, -1 if
    /// tracking is off.
    #[must_use]
    pub fn redirection(&self) -> i64 {
        self.tracker().map_or(-1, |tracker| tracker.redirect.map_or(0, |(id, _)| id.cast_signed()))
    }

    /// The client's flag letters, or `N` for none. `dirty` means that a watched key has changed.
    #[must_use]
    pub fn flags(&self, dirty: bool) -> String {
        let open = self.session.as_ref().and_then(|session| session.transaction.as_ref());
        let flags = [
            ("S", matches!(self.kind, Kind::Replica(_))),
            ("M", self.is_parent()),
            ("O", self.monitors()),
            ("P", self.is_subscriber()),
            ("x", open.is_some()),
            ("b", self.blocked.is_some()),
            ("t", self.tracker().is_some()),
            ("R", self.tracker().is_some_and(|tracker| tracker.is_broken)),
            ("B", self.tracker().is_some_and(|tracker| tracker.mode == Mode::Broadcast)),
            ("d", dirty),
            ("c", self.closing),
            ("U", self.socket.is_some()),
            ("r", self.readonly),
            ("e", self.no_evict),
            ("T", self.no_touch),
            ("I", self.import_source),
            ("i", matches!(self.kind, Kind::Import)),
            ("E", matches!(self.kind, Kind::Export)),
        ];
        let flags: String = flags.into_iter().filter(|(_, holds)| *holds).map(|(flag, _)| flag).collect();
        if flags.is_empty() { "N".to_owned() } else { flags }
    }

    /// The number of completed commands. Excludes a blocked command, which was counted when it started.
    fn ended_commands(&self) -> u64 {
        self.commands.saturating_sub(self.blocked.is_some_and(|blocked| blocked != Blocked::Pause).into())
    }

    /// The client's `CLIENT LIST` line. `dirty` means that a watched key has changed.
    #[must_use]
    pub fn describe(&self, now: Instant, dirty: bool) -> String {
        let session = self.session.as_deref();
        let open = session.and_then(|session| session.transaction.as_ref());
        let subscribed = |scope| session.map_or(0, |session| session.subscriptions.of(scope).len());
        let flags = self.flags(dirty);
        let capa = self.capabilities();
        format!(
            "id={} addr={} laddr={} fd={} name={} age={} idle={} flags={flags} capa={capa} db={} sub={} psub={} ssub={} multi={} \
             watch={} qbuf={} qbuf-free={} argv-mem={} multi-mem={} rbs=0 rbp=0 obl={} oll=0 omem={} tot-mem={} \
             events={} cmd={} user={} redir={} resp={} lib-name={} lib-ver={} tot-net-in={} tot-net-out={} tot-cmds={}",
            self.id,
            self.address(),
            self.local_address(),
            std::os::fd::AsRawFd::as_raw_fd(&self.stream),
            self.name,
            now.saturating_duration_since(self.since).as_secs(),
            now.saturating_duration_since(self.active).as_secs(),
            self.db,
            subscribed(Scope::Channel),
            subscribed(Scope::Pattern),
            subscribed(Scope::Shard),
            open.map_or(-1, |open| i64::try_from(open.len()).unwrap_or(i64::MAX)),
            session.map_or(0, Session::watched),
            self.input.len(),
            self.input.capacity() - self.input.len(),
            self.request.memory(),
            open.map_or(0, Transaction::bytes),
            self.pending(),
            self.pending(),
            self.memory() - self.tracker().map_or(0, |tracker| tracker.shared_bytes()),
            if self.wants_write { "rw" } else { "r" },
            self.last_command,
            self.user_name(),
            self.redirection(),
            if self.protocol == Protocol::Resp3 { 3 } else { 2 },
            self.lib_name,
            self.lib_version,
            self.input_bytes,
            self.output_bytes,
            self.ended_commands(),
        )
    }
}

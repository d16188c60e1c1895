//! Connections: listening, accepting, reading requests, writing replies, and closing. Code about sockets and the
//! buffers of clients belongs here. The meaning of a request does not.

pub(super) mod accept;
pub(super) mod client;
pub(super) mod clients;
pub(super) mod combined;
pub(super) mod entrance;
mod heartbeats;
mod input;
mod io;
pub(super) mod io_threads;
mod lookahead;
pub(super) mod memory;
mod passage;
mod plain;
pub(super) mod secure;
mod socket;
mod spares;

use std::collections::BTreeMap;
use std::time::Duration;

use client::ClientKey;

/// The listeners, and the state that all connections share.
#[derive(Default)]
pub(crate) struct Connections {
    listeners: Vec<accept::Listener>,
    /// More connections are waiting than were accepted at once.
    accepting: bool,
    /// The port that clients connect to.
    port: u16,
    read_buffer: Vec<u8>,
    gathered: Vec<(ClientKey, std::ops::Range<usize>)>,
    batch: input::Batch,
    /// Clients that were redirected, but may not understand that.
    misdirected: Vec<ClientKey>,
    combined: combined::Combined,
    /// New clients that are connected through to the new master.
    passages: passage::Passages,
    /// The clients that have sent a heartbeat and are about to leave the data thread, by their ids.
    heartbeats: BTreeMap<u64, ClientKey>,
}

impl Connections {
    pub(super) fn new(listeners: Vec<accept::Listener>, port: u16) -> Self {
        Self { listeners, port, ..Self::default() }
    }

    #[inline]
    pub(super) fn accepting(&self) -> bool {
        self.accepting
    }

    #[inline]
    pub(super) fn has_heartbeats(&self) -> bool {
        !self.heartbeats.is_empty()
    }

    #[inline]
    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// Closes the listeners, so that new clients are refused.
    pub(super) fn stop_listening(&mut self) {
        self.listeners.clear();
    }

    /// Closes the clients that are connected through to a new master, within this time.
    pub(super) fn close_passages(&mut self, within: Duration) {
        self.passages.close(within);
    }
}

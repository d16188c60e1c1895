//! Connections: listening, accepting, reading requests, writing replies and closing. This module handles
//! sockets, but not command semantics.

pub(super) mod accept;
mod batch;
mod container;
mod heartbeats;
mod input;
mod io;
pub(super) mod io_threads;
mod lookahead;
pub(super) mod memory;
mod passage;
mod plain;
mod read;
mod relocation;
pub(super) mod secure;
pub(super) mod streaming;

use std::collections::BTreeMap;
use std::time::Instant;

use crate::server::clients::client::ClientKey;

/// The listeners, and the state that all connections share.
#[derive(Default)]
pub(crate) struct Connections {
    listeners: Vec<accept::Listener>,
    /// Since when every accept batch has left connections pending.
    accepting: Option<Instant>,
    /// When the last warning about refusing clients for lack of memory was logged.
    last_refusal_warning: Option<Instant>,
    /// When connections were last closed for lack of memory.
    last_shed: Option<Instant>,
    queues: container::Queues,
    /// The port that clients connect to.
    port: u16,
    read_buffer: Vec<u8>,
    gathered: Vec<(ClientKey, std::ops::Range<usize>)>,
    batch: batch::Batch,
    pub(super) streaming: streaming::Streaming,
    /// Clients that were sent a redirect but may not understand it.
    misdirected: Vec<ClientKey>,
    /// New clients that are being forwarded to the new master.
    pub(crate) passages: passage::Passages,
    /// The move of standalone clients to the proxies.
    pub(super) relocator: relocation::Relocator,
    /// Clients that sent a heartbeat and are about to move off the data thread, keyed by ID.
    heartbeats: BTreeMap<u64, ClientKey>,
}

impl Connections {
    pub(super) fn new(listeners: Vec<accept::Listener>, port: u16) -> Self {
        Self { listeners, port, ..Self::default() }
    }

    #[inline]
    pub(super) fn accepting(&self) -> bool {
        self.accepting.is_some()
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

    /// Closes the connections forwarded to the new master once their last requests are answered.
    pub(super) fn close_passages(&mut self) {
        self.passages.close();
    }
}

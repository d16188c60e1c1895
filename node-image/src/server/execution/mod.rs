//! Executes admitted commands, whether standalone, in transactions or in scripts, and propagates their
//! effects to the write log and to subscribers. The commands themselves are implemented in `command/`.

pub(super) mod busy;
mod confinement;
mod cost;
mod dispatch;
pub(super) mod handler;
mod incoming;
pub(crate) mod key_restore;
mod libraries;
mod notifications;
pub(super) mod propagate;
pub(super) mod pubsub;
pub(super) mod run;
mod scripting;
mod shortfall;
pub(super) mod transactions;

use kv_script::Scripts;

use crate::bus::Bus;
use crate::command::Effects;
use handler::ServerHandler;

/// The handlers, buffers and Lua VM used to execute commands.
#[derive(Default)]
pub(crate) struct Execution {
    /// The server command handlers, at the indices given in the command table.
    handlers: Vec<ServerHandler>,
    effects: Effects,
    /// Buffer for encoding a command for the replication stream.
    scratch: Vec<u8>,
    /// Sink for discarded replies.
    void: Vec<u8>,
    /// The script cache and Lua VM, created on first use.
    scripts: Option<Box<Scripts>>,
    pub(crate) scripting: scripting::Scripting,
    confinement: confinement::Confinement,
    pub(crate) interlude: busy::Interlude,
    /// The clients in the current read group whose requests have not started yet.
    pub(super) behind: busy::Behind,
    /// Carries messages to the other shards.
    pub(super) bus: Bus,
}

impl Execution {
    pub(super) fn new(handlers: Vec<ServerHandler>) -> Self {
        Self { handlers, effects: Effects::streaming(crate::memory::budget::check), ..Self::default() }
    }

    /// The effects of the current command.
    pub(super) fn effects(&self) -> &Effects {
        &self.effects
    }

    /// The script cache, or `None` before first use.
    pub(crate) fn scripts(&self) -> Option<&Scripts> {
        self.scripts.as_deref()
    }

    /// Invalidates the cached list of other masters, so that the next message refreshes it.
    pub(crate) fn outdate_bus(&mut self) {
        self.bus.outdate();
    }
}

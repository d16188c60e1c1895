//! Runs the commands that the gate has admitted, alone, in transactions or in scripts, and passes their effects on to
//! the log of writes and to subscribers. The commands themselves are in `command/`.

pub(super) mod busy;
mod confinement;
mod dispatch;
pub(super) mod handler;
mod incoming;
mod libraries;
mod notifications;
pub(super) mod propagate;
pub(super) mod pubsub;
pub(super) mod run;
mod scripting;
pub(super) mod transactions;

use handler::ServerHandler;

use crate::bus::Bus;
use crate::command::Effects;
use crate::script::Scripts;

/// The handlers, buffers and Lua machine with which commands run.
#[derive(Default)]
pub(crate) struct Execution {
    /// The functions of the commands on the server, at the places that the command table names.
    handlers: Vec<ServerHandler>,
    effects: Effects,
    /// A command on its way into the stream.
    scratch: Vec<u8>,
    /// Takes the replies that nobody gets.
    void: Vec<u8>,
    /// The known scripts, and the Lua machine. `None` before the first script.
    scripts: Option<Box<Scripts>>,
    scripting: scripting::Scripting,
    confinement: confinement::Confinement,
    interlude: busy::Interlude,
    /// The clients of a group whose requests have not begun to run.
    pub(super) behind: busy::Behind,
    /// Carries messages to the other shards.
    pub(super) bus: Bus,
}

impl Execution {
    pub(super) fn new(handlers: Vec<ServerHandler>) -> Self {
        Self { handlers, ..Self::default() }
    }

    /// What the present command has done.
    pub(super) fn effects(&self) -> &Effects {
        &self.effects
    }

    /// The known scripts. `None` before the first script.
    pub(crate) fn scripts(&self) -> Option<&Scripts> {
        self.scripts.as_deref()
    }

    /// Makes the next message look up the masters of the other shards again.
    pub(crate) fn outdate_bus(&mut self) {
        self.bus.outdate();
    }
}

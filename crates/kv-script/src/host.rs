//! Runnable scripts, and the interface that they need from their host.

use std::rc::Rc;
use std::time::Duration;

use kv_data::command::{CommandError, CommandResult};

use crate::machine::{Machine, Program};
use crate::{Call, Given, Purpose, ScriptFlags, Terms};

/// Returns the canonical name of a command, or `None` if there is no such command.
pub(super) type CommandLookup = fn(&[u8]) -> Option<&'static str>;

/// The environment that a script runs in.
pub trait Host {
    /// Runs or checks a command, and returns its reply.
    fn call(&mut self, words: &[&[u8]], purpose: Purpose) -> Result<&[u8], CommandError>;

    /// Whether the script may have modified data.
    fn has_written(&self) -> bool;

    /// Called every few thousand instructions with the script's running time. Returns a reason if the script
    /// must be stopped.
    fn attend(&mut self, ran: Duration) -> Option<&'static str>;
}

/// A script or a function that can run. It does not borrow the scripts or libraries that it came from.
#[derive(Debug)]
pub struct Ready {
    pub(super) machine: Rc<Machine>,
    pub(super) program: Program,
    /// The flags that the script declares, if any.
    pub flags: Option<ScriptFlags>,
    /// Whether this is a library function rather than a script.
    pub is_function: bool,
}

impl Ready {
    /// The commands that the script names in its source. A function's result does not cover the helpers that are
    /// defined outside of it.
    pub fn named_commands(&self, lookup: CommandLookup) -> Rc<[&'static str]> {
        self.machine.commands(self.program, lookup)
    }

    /// Runs the script and writes its reply to `out`, which must be empty. Fails if the script raised an
    /// error or was stopped.
    pub fn run(
        &self,
        given: Given<'_>,
        terms: Terms,
        host: &mut dyn Host,
        out: &mut Vec<u8>,
    ) -> CommandResult {
        self.machine.run((self.program, self.is_function), given, terms, host, out)
    }

    /// Runs the script with a function as its host, and returns its reply.
    pub(super) fn run_by(
        &self,
        given: Given<'_>,
        terms: Terms,
        call: &mut Call<'_>,
    ) -> Result<Vec<u8>, CommandError> {
        let mut out = Vec::new();
        self.run(given, terms, &mut Plain { call, reply: Vec::new(), wrote: false }, &mut out).map(|()| out)
    }
}

/// A host that only runs commands.
struct Plain<'a, 'b> {
    call: &'a mut Call<'b>,
    reply: Vec<u8>,
    wrote: bool,
}

impl Host for Plain<'_, '_> {
    fn call(&mut self, words: &[&[u8]], purpose: Purpose) -> Result<&[u8], CommandError> {
        let called = (self.call)(words, purpose)?;
        self.wrote |= called.wrote;
        self.reply = called.reply;
        Ok(&self.reply)
    }

    fn has_written(&self) -> bool {
        self.wrote
    }

    fn attend(&mut self, _: Duration) -> Option<&'static str> {
        None
    }
}

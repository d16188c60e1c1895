//! Lua scripts for `EVAL`, and functions for `FCALL`: the Lua machine, its libraries, and the known scripts.
//!
//! This module does not depend on the server. The caller of [`Scripts::run`] provides the function behind `redis.call`.

mod arguments;
mod bits;
mod call;
mod functions;
mod header;
mod json;
mod library;
mod limits;
mod machine;
mod msgpack;
mod packing;
mod problem;
mod values;

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::time::Duration;

use foldhash::quality::RandomState;
use sha1::{Digest as _, Sha1};

use crate::command::CommandError;
use crate::resp::Protocol;
pub use functions::{Functions, Library, Policy, Text};
pub use header::ScriptFlags;
pub use limits::{MOST_MEMORY, forget_signals, heed_signals};
use machine::{Machine, Program};
use problem::Chunk;

/// How many scripts are remembered that were run without `SCRIPT LOAD`. The oldest are forgotten first, as in Redis
/// since 7.4.
const PASSING: usize = 500;

/// The largest size of all known scripts together. The same limit applies to functions.
const MOST_BYTES: usize = 64 << 20;

/// The SHA-1 of a script's text, by which clients refer to the script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Digest([u8; 20]);

impl Digest {
    /// The digest of this text.
    #[must_use]
    pub fn of(text: &[u8]) -> Self {
        Self(Sha1::digest(text).into())
    }

    /// Reads 40 hexadecimal digits.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok().filter(|text| text.len() == 40 && text.is_ascii())?;
        let mut bytes = [0; 20];
        for (byte, at) in bytes.iter_mut().zip((0..).step_by(2)) {
            *byte = u8::from_str_radix(text.get(at..at + 2)?, 16).ok()?;
        }
        Some(Self(bytes))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// A compiled script.
#[derive(Debug)]
struct Script {
    program: Program,
    text: Box<[u8]>,
    /// The flags in its first line (`#!lua flags=no-writes`), if there is one.
    flags: Option<ScriptFlags>,
    /// The script was loaded by `SCRIPT LOAD`, so it stays.
    kept: bool,
}

/// The Lua machine and the known scripts.
#[derive(Debug)]
pub struct Scripts {
    machine: Machine,
    known: HashMap<Digest, Script, RandomState>,
    passing: VecDeque<Digest>,
    bytes: usize,
}

/// The result of a command that a script has run.
#[derive(Debug)]
pub struct Called {
    /// The reply, in the requested protocol.
    pub reply: Vec<u8>,
    /// Whether the command may have changed data. If so, the script can no longer be stopped.
    pub wrote: bool,
}

/// The keys and the other arguments of a script.
pub type Given<'a> = (&'a [&'a [u8]], &'a [&'a [u8]]);

/// The conditions under which a script runs.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
    /// The time limit. A script that has written may run longer, until the process should end.
    pub most: Option<Duration>,
    /// The protocol of the reply.
    pub protocol: Protocol,
    /// The longest reply. A longer one is cut off, and its client is closed.
    pub most_output: usize,
}

/// Why a script names a command.
#[derive(Clone, Copy, Debug)]
pub enum Purpose {
    /// The command is to run, and to reply in this protocol.
    Run(Protocol),
    /// The reply is a boolean: whether the user may run the command.
    Check,
}

/// The function that runs a command for a script.
pub type Call<'a> = dyn FnMut(&[&[u8]], Purpose) -> Result<Called, CommandError> + 'a;

impl Scripts {
    /// A Lua machine without scripts.
    ///
    /// # Errors
    /// If there is no memory for the machine.
    pub fn new() -> Result<Self, CommandError> {
        let machine = Machine::new(Chunk("@user_script")).map_err(|error| problem::failure(&error))?;
        Ok(Self { machine, known: HashMap::default(), passing: VecDeque::new(), bytes: 0 })
    }

    /// The number of known scripts.
    #[must_use]
    pub fn len(&self) -> usize {
        self.known.len()
    }

    /// Whether no script is known.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Bytes that the Lua machine takes.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.machine.memory()
    }

    /// Whether a script is known.
    #[must_use]
    pub fn knows(&self, digest: &Digest) -> bool {
        self.known.contains_key(digest)
    }

    /// The flags of a script, if it has any.
    #[must_use]
    pub fn flags(&self, digest: &Digest) -> Option<ScriptFlags> {
        self.known.get(digest).and_then(|script| script.flags)
    }

    /// The text of a script, if it is known.
    #[must_use]
    pub fn text(&self, digest: &Digest) -> Option<&[u8]> {
        self.known.get(digest).map(|script| &*script.text)
    }

    /// Compiles a script, unless it is known already. With `keep` it stays until all scripts are deleted.
    ///
    /// # Errors
    /// If the text is not valid Lua, or if there is no room for it.
    pub fn load(&mut self, text: &[u8], keep: bool) -> Result<Digest, CommandError> {
        let digest = Digest::of(text);
        if let Some(script) = self.known.get_mut(&digest) {
            if keep && !script.kept {
                script.kept = true;
                self.passing.retain(|other| *other != digest);
            }
            return Ok(digest);
        }
        if !keep {
            while self.passing.len() >= PASSING || self.bytes + text.len() > MOST_BYTES {
                let Some(oldest) = self.passing.pop_front() else { break };
                self.forget(&oldest);
            }
        }
        if self.bytes.saturating_add(text.len()) > MOST_BYTES {
            return Err(CommandError::text(
                "ERR too many bytes of scripts are loaded: SCRIPT FLUSH forgets them",
            ));
        }
        let (body, flags) = header::of_script(text)?;
        let program = self.machine.compile(body)?;
        self.bytes += text.len();
        self.known.insert(digest, Script { program, text: text.into(), flags, kept: keep });
        if !keep {
            self.passing.push_back(digest);
        }
        Ok(digest)
    }

    fn forget(&mut self, digest: &Digest) {
        if let Some(script) = self.known.remove(digest) {
            self.bytes -= script.text.len();
            self.machine.forget(script.program);
        }
    }

    /// Runs a script, and returns its reply.
    ///
    /// # Errors
    /// If the script raised an error, or was stopped.
    pub fn run(
        &self,
        digest: &Digest,
        given: Given<'_>,
        terms: Terms,
        call: &mut Call<'_>,
    ) -> Result<Vec<u8>, CommandError> {
        let script = self.known.get(digest).ok_or_else(unknown)?;
        self.machine.run((script.program, digest), given, terms, call)
    }
}

/// The error for an unknown digest.
#[must_use]
pub fn unknown() -> CommandError {
    CommandError::text("NOSCRIPT No matching script. Please use EVAL.")
}

#[cfg(test)]
mod tests;

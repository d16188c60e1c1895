//! Lua scripting for `EVAL` and `FCALL`: the Lua VM, its libraries and the script cache.
//!
//! This crate must not know about the server, its clients or its command table. The caller of [`Scripts::run`]
//! provides the implementation of `redis.call`. It has no stable API, except for the items that `kv-node` re-exports.

#![doc(hidden)]

mod arguments;
mod bits;
mod call;
mod constants;
mod functions;
mod header;
mod host;
mod json;
mod library;
mod limits;
mod machine;
mod msgpack;
mod packing;
mod problem;
mod raw;
mod values;

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use foldhash::quality::RandomState;
use kv_data::command::CommandError;
use kv_data::resp::Protocol;
use sha1::{Digest as _, Sha1};

pub use functions::{Functions, Library, Policy, Text};
pub use header::ScriptFlags;
pub use host::{Host, Ready};
pub use limits::{MOST_MEMORY, forget_signals, heed_signals, shutdown_reason};
use machine::{Machine, Program};
use problem::Chunk;

/// Maximum number of cached scripts that were not loaded with `SCRIPT LOAD`. The least recently used is
/// evicted first.
const PASSING: usize = 500;

/// Maximum total size of cached scripts. The same limit applies to functions.
const MAX_BYTES: usize = 64 << 20;

/// Checks that there is memory to compile and keep `source`.
pub fn check_compilation(source: &[u8]) -> Result<(), kv_data::resp::Shortfall> {
    /// The bytecode and debug information of dense code are this many times larger than its source.
    const EXPANSION: usize = 16;
    kv_runtime::memory::budget::check_incoming(source.len().saturating_mul(EXPANSION), 0)
}

/// The SHA-1 of a script's source, which clients use to identify the script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Digest([u8; 20]);

impl Digest {
    /// Computes the digest of `text`.
    #[must_use]
    pub fn of(text: &[u8]) -> Self {
        Self(Sha1::digest(text).into())
    }

    /// Parses 40 hexadecimal digits.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        /// Maps each byte to its hex digit value. Invalid digits have the high bits set.
        const VALUES: [u8; 256] = {
            let (mut values, mut byte) = ([u8::MAX; 256], 0);
            let mut rest = values.as_mut_slice();
            while let [value, others @ ..] = rest {
                if let Some(digit) = (byte as u8 as char).to_digit(16) {
                    *value = digit as u8;
                }
                (rest, byte) = (others, byte + 1);
            }
            values
        };
        let value = |digit: u8| VALUES.get(usize::from(digit)).copied().unwrap_or(u8::MAX);
        let (mut bytes, mut all) = ([0; 20], 0);
        for (byte, [high, low]) in bytes.iter_mut().zip(<&[u8; 40]>::try_from(text).ok()?.as_chunks().0) {
            *byte = value(*high) << 4 | value(*low);
            all |= value(*high) | value(*low);
        }
        (all < 16).then_some(Self(bytes))
    }

    /// The 40 hexadecimal digits.
    fn digits(&self) -> [u8; 40] {
        let digit = |value: u8| if value < 10 { b'0' + value } else { b'a' + value - 10 };
        let mut digits = [0; 40];
        for (pair, byte) in digits.as_chunks_mut().0.iter_mut().zip(self.0) {
            *pair = [digit(byte >> 4), digit(byte & 15)];
        }
        digits
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.digits()))
    }
}

/// A compiled script.
#[derive(Debug)]
struct Script {
    program: Program,
    text: Rc<[u8]>,
    /// The flags from the shebang line (`#!lua flags=no-writes`), if there is one.
    flags: Option<ScriptFlags>,
    /// The script's key in [`Scripts::passing`]. `None` if it was loaded with `SCRIPT LOAD`, which exempts it
    /// from eviction.
    listed: Option<u64>,
    /// The logical time of the script's last use.
    used: Cell<u64>,
}

/// The Lua VM and the script cache.
#[derive(Debug)]
pub struct Scripts {
    machine: Rc<Machine>,
    known: HashMap<Digest, Script, RandomState>,
    /// Maps source code to its digest. A lookup is much faster than computing the SHA-1.
    digests: HashMap<Rc<[u8]>, Digest, RandomState>,
    /// The evictable scripts, keyed by the logical time of some past use. The LRU order is updated lazily, on
    /// eviction.
    passing: BTreeMap<u64, Digest>,
    turn: Cell<u64>,
    /// Number of scripts evicted since the last call to [`Scripts::take_evicted`].
    evicted: u64,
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

/// Settings for one script run.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
    /// The time limit. A script that has written may exceed it, unless the process is shutting down.
    pub most: Option<Duration>,
    /// The protocol of the reply.
    pub protocol: Protocol,
    /// Maximum reply size. A longer reply is truncated, and the client is disconnected.
    pub most_output: usize,
}

/// Whether a script wants to run a command or only check its permissions.
#[derive(Clone, Copy, Debug)]
pub enum Purpose {
    /// Run the command and reply in this protocol.
    Run(Protocol),
    /// The reply is a boolean: whether the user may run the command.
    Check,
}

/// The function that runs a command for a script.
pub type Call<'a> = dyn FnMut(&[&[u8]], Purpose) -> Result<Called, CommandError> + 'a;

impl Scripts {
    /// Creates a Lua VM with an empty script cache.
    ///
    /// # Errors
    /// If there is not enough memory for the VM.
    pub fn new() -> Result<Self, CommandError> {
        let machine = Machine::new(Chunk("@user_script")).map_err(|error| problem::failure(&error))?;
        let (known, digests, passing, turn) = Default::default();
        Ok(Self { machine: Rc::new(machine), known, digests, passing, turn, evicted: 0, bytes: 0 })
    }

    /// The number of cached scripts.
    #[must_use]
    pub fn len(&self) -> usize {
        self.known.len()
    }

    /// Whether the script cache is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Memory used by the Lua VM, in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.machine.memory()
    }

    /// Whether a script is cached.
    #[must_use]
    pub fn knows(&self, digest: &Digest) -> bool {
        self.known.contains_key(digest)
    }

    /// The flags of a script, if it has any.
    #[must_use]
    pub fn flags(&self, digest: &Digest) -> Option<ScriptFlags> {
        self.known.get(digest).and_then(|script| script.flags)
    }

    /// The source of a cached script.
    #[must_use]
    pub fn text(&self, digest: &Digest) -> Option<&[u8]> {
        self.known.get(digest).map(|script| &*script.text)
    }

    /// Compiles and caches a script, unless it is already cached. `keep` exempts it from eviction.
    ///
    /// # Errors
    /// If the source is not valid Lua, or the cache is full.
    pub fn load(&mut self, text: &[u8], keep: bool) -> Result<Digest, CommandError> {
        let Some(&digest) = self.digests.get(text) else { return self.add(text, keep) };
        if keep && let Some(listed) = self.known.get_mut(&digest).and_then(|script| script.listed.take()) {
            self.passing.remove(&listed);
        }
        Ok(digest)
    }

    fn add(&mut self, text: &[u8], keep: bool) -> Result<Digest, CommandError> {
        let digest = Digest::of(text);
        if self.knows(&digest) {
            return Err(CommandError::text(
                "ERR another script has the same SHA-1: change the script's source",
            ));
        }
        let (body, flags) = header::of_script(text)?;
        while !keep && self.bytes + text.len() > MAX_BYTES && self.evict() {}
        if self.bytes.saturating_add(text.len()) > MAX_BYTES {
            return Err(CommandError::text("ERR the script cache is full: clear it with SCRIPT FLUSH"));
        }
        check_compilation(text)?;
        let program = self.machine.compile(body)?;
        let turn = self.next_turn();
        if !keep {
            while self.passing.len() >= PASSING && self.evict() {}
            self.passing.insert(turn, digest);
        }
        self.bytes += text.len();
        let text = Rc::<[u8]>::from(text);
        self.digests.insert(Rc::clone(&text), digest);
        self.known.insert(
            digest,
            Script { program, text, flags, listed: (!keep).then_some(turn), used: turn.into() },
        );
        Ok(digest)
    }

    fn next_turn(&self) -> u64 {
        self.turn.set(self.turn.get() + 1);
        self.turn.get()
    }

    /// Evicts the least recently used script. Returns false if no script is evictable.
    fn evict(&mut self) -> bool {
        while let Some((listed, digest)) = self.passing.pop_first() {
            if let Some(script) = self.known.get_mut(&digest).filter(|script| script.used.get() != listed) {
                self.passing.insert(*script.listed.insert(script.used.get()), digest);
            } else if let Some(script) = self.known.remove(&digest) {
                self.bytes -= script.text.len();
                self.digests.remove(&script.text);
                self.machine.forget(script.program);
                self.evicted += 1;
                return true;
            }
        }
        false
    }

    /// The number of scripts evicted since the last call.
    #[doc(hidden)]
    pub fn take_evicted(&mut self) -> u64 {
        std::mem::take(&mut self.evicted)
    }

    /// Prepares a script to run, and marks it as recently used. Fails if the script is not cached.
    #[doc(hidden)]
    pub fn ready(&self, digest: &Digest) -> Result<Ready, CommandError> {
        let script = self.known.get(digest).ok_or_else(unknown)?;
        script.used.set(self.next_turn());
        Ok(Ready {
            machine: Rc::clone(&self.machine),
            program: script.program,
            flags: script.flags,
            is_function: false,
        })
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
        self.ready(digest)?.run_by(given, terms, call)
    }
}

/// The error for an unknown digest.
#[must_use]
pub fn unknown() -> CommandError {
    CommandError::text("NOSCRIPT No matching script.")
}

#[cfg(test)]
mod tests;

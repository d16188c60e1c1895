//! The limits of scripts for time and memory.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use mlua::{HookTriggers, Lua, VmState};
use signal_hook::consts::{SIGINT, SIGTERM};

use super::raw::{Fault, Hosting, Outcome, Table};
use crate::resp::Protocol;
use crate::warning;

/// How many bytes all scripts of a Lua machine may take together.
pub const MOST_MEMORY: usize = 256 << 20;

/// How many values a function can return. Lua has no room for more.
pub(super) const MOST_RESULTS: usize = 7_900;

/// After how many instructions the time is checked. Lua counts instructions that take long several times.
const INSTRUCTIONS: u32 = 20_000;

/// After how many values a library checks the time.
const VALUES: usize = 2_000;

/// Whether the process was asked to end. The data thread cannot notice this while a script is running.
static ASKED_TO_END: OnceLock<Arc<AtomicBool>> = OnceLock::new();

/// Lets signals that end the process also end a script that has run for too long.
pub fn heed_signals() {
    ASKED_TO_END.get_or_init(|| {
        let asked = Arc::default();
        for signal in [SIGTERM, SIGINT] {
            if let Err(error) = signal_hook::flag::register(signal, Arc::clone(&asked)) {
                warning!("No signal can stop a script: {error}");
            }
        }
        asked
    });
}

/// Called when the process continues although it was asked to end.
pub fn forget_signals() {
    if let Some(asked) = ASKED_TO_END.get() {
        asked.store(false, Ordering::Relaxed);
    }
}

/// Why a script must be stopped that has run for too long, if a signal has asked the process to end.
pub(crate) fn asked_to_end() -> Option<&'static str> {
    let is_asked = ASKED_TO_END.get().is_some_and(|asked| asked.load(Ordering::Relaxed));
    is_asked.then_some("the script ran for too long, and was stopped since the process is to end")
}

/// When something began to run, how long it may run unless it writes, and the error if it runs for longer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub began: Instant,
    pub most: Option<Duration>,
    pub why: &'static str,
}

/// The host and the limits of the running script. All parts of the Lua machine share them.
#[derive(Debug, Default)]
pub(super) struct Limits {
    pub host: Hosting,
    /// The protocol that the script has chosen by `redis.setresp`.
    pub speaks: Cell<Protocol>,
    /// `None` while nothing runs.
    span: Cell<Option<Span>>,
    /// Why the script is being stopped.
    stop: Cell<Option<&'static str>>,
    values: Cell<usize>,
}

impl Limits {
    /// Creates the limits of a Lua machine, which stops scripts that exceed them.
    pub(super) fn new(lua: &Lua) -> mlua::Result<Rc<Self>> {
        lua.set_memory_limit(MOST_MEMORY)?;
        let limits = Rc::new(Self::default());
        let looks = Rc::clone(&limits);
        let often = HookTriggers::new().every_nth_instruction(INSTRUCTIONS);
        lua.set_global_hook(often, move |_, _| {
            looks.check().map_or(Ok(VmState::Continue), |why| Err(mlua::Error::runtime(why)))
        })?;
        Ok(limits)
    }

    /// Called when something begins to run, or has ended.
    pub(super) fn set(&self, span: Option<Span>) {
        self.span.set(span);
        self.stop.set(None);
    }

    /// Whether the script is being stopped.
    pub(super) fn is_over(&self) -> bool {
        self.stop.get().is_some()
    }

    /// Looks at the time, and gives the host a turn. Returns why the script must be stopped, if it must be.
    #[cold]
    fn check(&self) -> Option<&'static str> {
        let Span { began, most, why } = self.span.get()?;
        if !self.is_over() {
            let ran = began.elapsed();
            let late = match most.is_some_and(|most| ran >= most) {
                true if self.host.with(|host| host.has_written()) == Some(true) => asked_to_end(),
                true => Some(why),
                false => None,
            };
            self.stop.set(late.or_else(|| self.host.with(|host| host.attend(ran)).flatten()));
        }
        self.stop.get()
    }

    /// Called by a library for each value. `bytes` is the size of its result so far.
    #[inline]
    pub(super) fn spend(&self, bytes: usize) -> Outcome {
        if bytes > MOST_MEMORY { Err(Fault::Memory) } else { self.count(1) }
    }

    /// Called by a library before it looks at all places of a table, which may be empty.
    pub(super) fn walk(&self, table: Table<'_>) -> Outcome {
        let (list, places) = table.room();
        self.count((list + places) / 8)
    }

    #[inline]
    fn count(&self, values: usize) -> Outcome {
        self.values.set(self.values.get() + values);
        if self.values.get() < VALUES {
            return Ok(());
        }
        self.values.set(0);
        self.check().map_or(Ok(()), |why| Err(Fault::Reply(format!("ERR {why}"))))
    }
}

#[cfg(test)]
mod tests;

//! Time and memory limits for scripts.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kv_data::resp::Protocol;
use kv_runtime::memory::budget;
use kv_runtime::warning;
use mlua::{HookTriggers, Lua, VmState, WeakLua};
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::raw::{Fault, Hosting, Outcome, Table};

/// Memory limit in bytes, shared by all scripts in a Lua VM.
pub const MOST_MEMORY: usize = 256 << 20;

/// How many bytes a script may allocate even in a full container.
const MIN_HEADROOM: usize = 2 << 20;

/// Maximum number of return values, limited by the Lua stack.
pub(super) const MAX_RESULTS: usize = 7_900;

/// Number of instructions between time checks. Slow instructions count as several.
const INSTRUCTIONS: u32 = 20_000;

/// Number of values that a library processes between time checks.
const VALUES: usize = 2_000;

/// Set when a termination signal arrives. The event loop cannot handle signals while a script is running.
static SHUTDOWN_SIGNAL: OnceLock<Arc<AtomicBool>> = OnceLock::new();

/// Registers handlers so that SIGTERM and SIGINT also stop a script that has exceeded its time limit.
pub fn heed_signals() {
    SHUTDOWN_SIGNAL.get_or_init(|| {
        let signaled = Arc::default();
        for signal in [SIGTERM, SIGINT] {
            if let Err(error) = signal_hook::flag::register(signal, Arc::clone(&signaled)) {
                warning!("Cannot register the signal handler that stops scripts: {error}");
            }
        }
        signaled
    });
}

/// Called when a requested shutdown is aborted.
pub fn forget_signals() {
    if let Some(signaled) = SHUTDOWN_SIGNAL.get() {
        signaled.store(false, Ordering::Relaxed);
    }
}

/// Returns the reason for stopping a long-running script if a termination signal has arrived.
pub fn shutdown_reason() -> Option<&'static str> {
    let is_signaled = SHUTDOWN_SIGNAL.get().is_some_and(|signaled| signaled.load(Ordering::Relaxed));
    is_signaled.then_some("the script ran for too long, and was stopped because the server is shutting down")
}

/// The start time of a run, its time limit (waived once it writes), and the error for exceeding that limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub began: Instant,
    pub max: Option<Duration>,
    pub why: &'static str,
}

/// The host and limits of the running script, shared by all parts of the Lua VM.
#[derive(Default)]
pub(super) struct Limits {
    pub host: Hosting,
    /// The protocol selected with `redis.setresp`.
    pub speaks: Cell<Protocol>,
    /// `None` while no script is running.
    span: Cell<Option<Span>>,
    /// Why the script is being stopped.
    stop: Cell<Option<&'static str>>,
    values: Cell<usize>,
    lua: Option<WeakLua>,
    /// How many bytes the running script may allocate, if the container leaves less than [`MOST_MEMORY`].
    pub headroom: Cell<Option<usize>>,
}

impl std::fmt::Debug for Limits {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Limits").field("span", &self.span).finish_non_exhaustive()
    }
}

impl Limits {
    /// Installs the memory limit and the time limit hook in a Lua VM.
    pub(super) fn new(lua: &Lua) -> mlua::Result<Rc<Self>> {
        lua.set_memory_limit(MOST_MEMORY)?;
        let limits = Rc::new(Self { lua: Some(lua.weak()), ..Self::default() });
        let shared = Rc::clone(&limits);
        let often = HookTriggers::new().every_nth_instruction(INSTRUCTIONS);
        lua.set_global_hook(often, move |_, _| {
            shared.check().map_or(Ok(VmState::Continue), |why| Err(mlua::Error::runtime(why)))
        })?;
        Ok(limits)
    }

    /// Called with `Some` when a run starts, and with `None` when it ends.
    pub(super) fn set(&self, span: Option<Span>) {
        self.span.set(span);
        self.stop.set(None);
    }

    /// Limits the running script to half of the container's available memory. The other half covers the buffers of
    /// libraries, and tables that are copied as they grow.
    pub(super) fn fit_container(&self, now: Instant) {
        let headroom = budget::headroom(now).map(|bytes| (bytes / 2).max(MIN_HEADROOM));
        self.replace_headroom(headroom.filter(|bytes| *bytes < MOST_MEMORY));
    }

    /// Sets how much more Lua may allocate, and returns the previous setting. `None` restores the fixed limit.
    pub(super) fn replace_headroom(&self, headroom: Option<usize>) -> Option<usize> {
        let previous = self.headroom.replace(headroom);
        if previous.or(headroom).is_some()
            && let Some(lua) = self.lua.as_ref().and_then(WeakLua::try_upgrade)
        {
            let limit = headroom.map_or(MOST_MEMORY, |bytes| (lua.used_memory() + bytes).min(MOST_MEMORY));
            // This fails only for a Lua state that cannot be limited, which `new` has ruled out.
            let _ = lua.set_memory_limit(limit);
        }
        previous
    }

    /// Whether the script is being stopped.
    pub(super) fn is_over(&self) -> bool {
        self.stop.get().is_some()
    }

    /// Checks the time limit and yields to the host. Returns a reason if the script must be stopped.
    #[cold]
    fn check(&self) -> Option<&'static str> {
        let Span { began, max, why } = self.span.get()?;
        if !self.is_over() {
            let ran = began.elapsed();
            let late = match max.is_some_and(|max| ran >= max) {
                true if self.host.with(|host| host.has_written()) == Some(true) => shutdown_reason(),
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
        let max = self.headroom.get().map_or(MOST_MEMORY, |headroom| headroom / 2);
        if bytes > max { Err(Fault::Memory) } else { self.count(1) }
    }

    /// Called by a library before it traverses a table. Charges for every slot, including empty ones.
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

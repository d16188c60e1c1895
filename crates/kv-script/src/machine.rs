//! The Lua VM (`Machine`), which compiles and runs scripts.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Instant;

use kv_data::command::{CommandError, CommandResult};
use kv_data::resp::{Protocol, Reply, Shortfall};
use kv_runtime::memory::budget;
use mlua::chunk::ChunkMode;
use mlua::{FromLuaMulti, Function, Lua, LuaOptions, LuaString, StdLib, Table, Value};

use crate::host::CommandLookup;
use crate::limits::{Limits, MOST_MEMORY, Span};
use crate::problem::{Chunk, describe, failure, message, text_of};
use crate::raw::{Frame, Item, Runner};
use crate::values::{Writer, push_strings};
use crate::{Given, Host, Terms, json, library};

/// Minimum size of a Lua table in bytes.
const TABLE: usize = 40;

/// A handle to a compiled script or library function. It is an index into a Lua table, because Rust can only
/// hold a limited number of Lua values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Program(i32);

#[derive(Debug)]
pub(super) struct Machine {
    lua: Lua,
    /// The functions that Rust provides.
    host: Table,
    /// The global variables that scripts see.
    seen: Table,
    runner: Runner,
    /// Removes the arguments of the last script.
    clear: Function,
    programs: Table,
    /// The highest program index allocated so far.
    made: Cell<i32>,
    /// Freed program indices, available for reuse.
    free: RefCell<Vec<i32>>,
    /// The results of [`Machine::commands`].
    commands: RefCell<BTreeMap<Program, Rc<[&'static str]>>>,
    limits: Rc<Limits>,
    json: json::Chosen,
}

/// The error for a script that was stopped.
const TOO_LONG: &str = "the script ran for too long without writing anything, and was stopped (busy-reply-threshold, \
                        in a cluster at most two thirds of spec.failover.busyAfter)";

impl Machine {
    /// Creates a Lua VM. `chunk` is the name used for user code in error messages.
    pub(super) fn new(chunk: Chunk) -> mlua::Result<Self> {
        let lua =
            Lua::new_with(StdLib::OS | StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::default())?;
        lua.set_app_data(chunk);
        let limits = Limits::new(&lua)?;
        let json = json::Chosen::default();
        let host = library::host(&lua, &limits, &json)?;
        host.raw_set("text", lua.create_function(|_, raised: Value| Ok(text_of(&raised)))?)?;
        let shared = Rc::clone(&limits);
        host.raw_set("is_over", lua.create_function(move |_, (): ()| Ok(shared.is_over()))?)?;
        let programs = lua.create_table()?;
        let (seen, clear): (Table, Function) =
            lua.load(include_str!("prelude.lua")).set_name("=redis").call(&host)?;
        host.raw_set("compile", lua.create_function(compiler(seen.clone()))?)?;
        // Wrap the description in a table, to distinguish it from the errors that Lua raises when it cannot
        // call this handler.
        let describe = lua.create_function(|lua, raised: Value| Ok([describe(lua, &raised)]))?;
        let runner = Runner::new(&lua, programs.clone(), seen.clone(), describe)?;
        let (made, free, commands) = Default::default();
        Ok(Self { lua, host, seen, runner, clear, programs, made, free, commands, limits, json })
    }

    pub(super) fn memory(&self) -> usize {
        self.lua.used_memory()
    }

    pub(super) fn compile(&self, text: &[u8]) -> Result<Program, CommandError> {
        let function = compile(&self.lua, text, Chunk::of(&self.lua).0, &self.seen).map_err(|error| {
            CommandError::text(format!("ERR Error compiling script (new function): {}", message(&error)))
        })?;
        self.keep(&function)
    }

    /// Runs additional prelude code, passing it the host functions and the script globals.
    pub(super) fn prepare<T: FromLuaMulti>(&self, text: &str) -> mlua::Result<T> {
        self.lua.load(text).set_name("=redis").call((&self.host, &self.seen))
    }

    /// Compiles a library with the global variables in `place`, and passes it to `register`. Returns the result of that
    /// function.
    pub(super) fn load(
        &self,
        text: &[u8],
        (place, register): (&Table, &Function),
        until: Option<Instant>,
    ) -> Result<Table, CommandError> {
        let fail = |what: &str, why: String| CommandError::text(format!("ERR Error {what}: {why}"));
        let library = compile(&self.lua, text, Chunk::of(&self.lua).0, place)
            .map_err(|error| fail("compiling function", message(&error)))?;
        let began = Instant::now();
        let max = until.map(|until| until.saturating_duration_since(began));
        self.limits.set(Some(Span { began, max, why: "FUNCTION LOAD timeout" }));
        let outcome = register.call::<(bool, Value)>(library);
        self.limits.set(None);
        if outcome.is_err() {
            // If the library was interrupted, `register` is still accepting registrations. Calling it again
            // resets that state.
            let _ = register.call::<(bool, Value)>(());
        }
        self.tidy(MOST_MEMORY / 4);
        match outcome {
            Ok((true, Value::Table(found))) => Ok(found),
            Ok((_, raised)) => Err(fail("registering functions", text_of(&raised))),
            Err(error) => Err(fail("registering functions", message(&error))),
        }
    }

    /// Stores a function so that it can be run until `forget` is called.
    pub(super) fn keep(&self, function: &Function) -> Result<Program, CommandError> {
        let number = self.free.borrow_mut().pop().unwrap_or(self.made.get() + 1);
        self.programs.raw_set(number, function).map_err(|error| failure(&error))?;
        self.made.set(number.max(self.made.get()));
        Ok(Program(number))
    }

    /// The commands whose names are among a program's string constants.
    pub(super) fn commands(&self, program: Program, lookup: CommandLookup) -> Rc<[&'static str]> {
        let find = || {
            let bytecode =
                self.programs.raw_get::<Function>(program.0).map(|it| it.dump(true)).unwrap_or_default();
            super::constants::strings(&bytecode)
                .filter_map(lookup)
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect()
        };
        Rc::clone(self.commands.borrow_mut().entry(program).or_insert_with(find))
    }

    pub(super) fn forget(&self, program: Program) {
        self.commands.borrow_mut().remove(&program);
        // Removing an entry does not allocate.
        let _ = self.programs.raw_set(program.0, Value::Nil);
        self.free.borrow_mut().push(program.0);
    }

    /// Collects garbage if more than `threshold` bytes are in use. Lua 5.1 does not do that by itself when memory runs out.
    fn tidy(&self, threshold: usize) {
        if self.runner.memory() > threshold {
            let _ = self.clear.call::<()>(());
            let _ = self.lua.gc_collect();
        }
    }

    /// Runs a program and writes its reply to `out`, which must be empty. If `passes` is set, the keys and
    /// arguments are passed as function parameters.
    pub(super) fn run(
        &self,
        (program, passes): (Program, bool),
        (keys, arguments): Given<'_>,
        terms: Terms,
        host: &mut dyn Host,
        out: &mut Vec<u8>,
    ) -> CommandResult {
        self.json.set(json::Settings::default());
        self.limits.speaks.set(Protocol::Resp2);
        let (began, memory_before) = (Instant::now(), self.runner.memory());
        self.limits.set(Some(Span { began, max: terms.most, why: TOO_LONG }));
        self.limits.fit_container(began);
        let give =
            |frame: &mut Frame<'_>| push_strings(frame, keys).and_then(|()| push_strings(frame, arguments));
        let outcome = self.limits.host.during(host, || {
            self.runner.run((program.0, passes), give, |result| match result {
                Ok(value) => self.reply(value, terms, out),
                Err(raised) => Err(raised_error(raised, self.limits.headroom.get())),
            })
        });
        self.limits.set(None);
        let headroom = self.limits.replace_headroom(None);
        self.tidy(headroom.map_or(usize::MAX, |bytes| memory_before + bytes / 4).min(MOST_MEMORY / 4));
        outcome.unwrap_or_else(|| {
            let needed = keys.iter().chain(arguments).map(|text| text.len()).sum();
            Err(match headroom {
                Some(available) => Shortfall { needed: (available + 1).max(needed), available }.into(),
                None => CommandError::text("ERR not enough memory for the arguments of the script"),
            })
        })
    }

    /// Turns the result of a program into the reply for the client.
    fn reply(&self, value: Item<'_>, terms: Terms, out: &mut Vec<u8>) -> CommandResult {
        let max = terms.most_output.min(MOST_MEMORY);
        let reply = Reply::new(out, terms.protocol).limited(max).budgeted(budget::check, true);
        let chose_resp3 = self.limits.speaks.get() == Protocol::Resp3;
        let mut writer = Writer { reply, chose_resp3, tables: self.runner.memory() / TABLE };
        writer.value(value, 0);
        writer.reply.status()?;
        // A client with a lower output limit is disconnected instead.
        if max == MOST_MEMORY && out.len() > max {
            return Err(CommandError::text(format!("ERR the script's reply exceeds {max} bytes")));
        }
        Ok(())
    }
}

/// Converts a raised Lua error. It lacks a description if there was not enough memory or stack to build one.
#[cold]
fn raised_error(raised: Item<'_>, headroom: Option<usize>) -> CommandError {
    let text = |item| {
        if let Item::Text(text) = item { String::from_utf8_lossy(text) } else { "unknown error".into() }
    };
    CommandError::text(match raised {
        Item::Table(described) => text(described.get(1)).into_owned(),
        Item::Text(b"not enough memory") if let Some(bytes) = headroom => format!(
            "OOM this script needs more than the {bytes} bytes available under the node's memory limit. \
             Process less data at a time, or raise the limit"
        ),
        other => format!("ERR Error running script, {}", text(other)),
    })
}

fn compile(lua: &Lua, text: &[u8], name: &str, seen: &Table) -> mlua::Result<Function> {
    lua.load(text).set_name(name).set_mode(ChunkMode::Text).set_environment(seen.clone()).into_function()
}

/// A function, or an error message.
type Compiled = (Option<Function>, Option<String>);

/// Implements `loadstring`.
fn compiler(seen: Table) -> impl Fn(&Lua, (LuaString, LuaString)) -> mlua::Result<Compiled> {
    move |lua, (text, name)| {
        Ok(match compile(lua, &text.as_bytes(), &name.to_string_lossy(), &seen) {
            Ok(function) => (Some(function), None),
            Err(error) => (None, Some(message(&error))),
        })
    }
}

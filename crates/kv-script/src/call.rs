//! The Lua API for running commands: `redis.call`, `redis.pcall`, `redis.setresp` and `redis.acl_check_cmd`.

use std::rc::Rc;
use std::time::Instant;

use kv_data::resp::{Protocol, format_float};
use mlua::{Lua, Table};
use smallvec::SmallVec;

use crate::Purpose;
use crate::limits::Limits;
use crate::raw::{Fault, Frame, Item, Name, Outcome, add};
use crate::values::push_reply;

/// Maximum total size of a command's arguments, the same as for clients.
const MAX_BYTES: usize = 1 << 30;

/// Number of Lua instructions charged per command. Commands can be slow, so this makes the time limit get
/// checked more often.
const STEPS: usize = 200;

/// How many arguments a command can have without an allocation.
const USUAL: usize = 16;

/// A reply above this size, in bytes, noticeably reduces the memory available to Lua.
const LARGE_REPLY: usize = 2 << 20;

/// Registers these functions in the `redis` library.
pub(super) fn library(lua: &Lua, library: &Table, limits: &Rc<Limits>) -> mlua::Result<()> {
    let raising = |succeeded: bool| if succeeded { Ok(()) } else { Err(Fault::Pushed) };
    let used = Rc::clone(limits);
    add(lua, library, "call", move |frame| raising(run(frame, &used, Purpose::Run(used.speaks.get()))?))?;
    let used = Rc::clone(limits);
    add(lua, library, "pcall", move |frame| run(frame, &used, Purpose::Run(used.speaks.get())).map(drop))?;
    let used = Rc::clone(limits);
    add(lua, library, "acl_check_cmd", move |frame| raising(run(frame, &used, Purpose::Check)?))?;
    let used = Rc::clone(limits);
    add(lua, library, "setresp", move |frame| {
        used.speaks.set(match frame.number(0).map(|version| version as i64) {
            _ if frame.count() != 1 => return refuse("server.setresp() requires one argument."),
            Some(2) => Protocol::Resp2,
            Some(3) => Protocol::Resp3,
            _ => return refuse("RESP version must be 2 or 3."),
        });
        Ok(())
    })?;
    // Validated but ignored: all writes are replicated and persisted, so replicas and the AOF never diverge
    // from the master.
    add(lua, library, "set_repl", |frame| match frame.number(0).unwrap_or(0.0) as i64 {
        _ if frame.count() != 1 => refuse("server.set_repl() requires one argument."),
        0..=3 => Ok(()),
        _ => refuse("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE."),
    })
}

/// Raises an error without a line number.
pub(super) fn refuse(text: &str) -> Outcome {
    Err(Fault::Reply(format!("ERR {text}")))
}

#[cold]
fn push_error(frame: &mut Frame<'_>, text: &str) -> Result<bool, Fault> {
    frame.push_text(text.as_bytes())?;
    frame.wrap(Name::Err).map(|()| false)
}

/// Runs or checks a command, and pushes its reply or its error. Returns whether it succeeded.
fn run(frame: &mut Frame<'_>, limits: &Limits, purpose: Purpose) -> Result<bool, Fault> {
    if frame.count() == 0 {
        return push_error(frame, "ERR Please specify at least one argument for this call");
    }
    let mut digits = SmallVec::<[u8; 128]>::new();
    let mut numbers = SmallVec::<[(usize, usize); 8]>::new();
    let mut words = SmallVec::<[&[u8]; USUAL]>::new();
    let mut bytes = 0;
    for index in 0..frame.count() {
        match frame.argument(index) {
            Some(Item::Text(text)) => {
                bytes += text.len();
                words.push(text);
            }
            Some(Item::Number(number)) => {
                match number as i64 {
                    whole if whole as f64 == number && whole.unsigned_abs() < 1 << 53 => {
                        digits.extend_from_slice(itoa::Buffer::new().format(whole).as_bytes());
                    }
                    _ => digits.extend_from_slice(format_float(number).as_bytes()),
                }
                numbers.push((index, digits.len()));
                words.push(&[]);
            }
            _ => return push_error(frame, "ERR Command arguments must be strings or integers"),
        }
    }
    if bytes > MAX_BYTES {
        return push_error(frame, "ERR the total size of the command's arguments exceeds 1 GB");
    }
    let mut start = 0;
    for &(index, end) in &numbers {
        if let Some(word) = words.get_mut(index) {
            *word = digits.get(start..end).unwrap_or_default();
        }
        start = end;
    }
    frame.charge(STEPS);
    let outcome = limits.host.with(|host| match host.call(&words, purpose) {
        Ok(reply) => {
            if reply.len() > LARGE_REPLY {
                limits.fit_container(Instant::now());
            }
            push_reply(frame, reply).map(|()| reply.first() != Some(&b'-'))
        }
        Err(error) => push_error(frame, &error.to_string()),
    });
    outcome.unwrap_or_else(|| push_error(frame, "ERR commands can only be called while a script is running"))
}

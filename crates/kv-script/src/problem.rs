//! Formats script errors the way clients expect.

use kv_data::command::CommandError;
use mlua::{Lua, Value};

/// The Lua chunk name that identifies user code in error messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Chunk(pub &'static str);

impl Chunk {
    pub(super) fn of(lua: &Lua) -> Self {
        lua.app_data_ref::<Self>().map_or(Self("@user_script"), |chunk| *chunk)
    }
}

/// Builds the client-facing error from the raised value and the script's current line.
pub(super) fn describe(lua: &Lua, raised: &Value) -> String {
    // Command errors are tables, and already start with an error code.
    let code = if raised.is_table() { "" } else { "ERR " };
    format!("{code}{} script: on {}.", text_of(raised), place(lua))
}

/// The line of the script at this level of the stack. `Some(None)` if the level does not belong to the script, `None`
/// if there is no such level.
fn line_at(lua: &Lua, level: usize, chunk: &str) -> Option<Option<usize>> {
    lua.inspect_stack(level, |frame| {
        let is_script = frame.source().source.is_some_and(|source| source == chunk);
        frame.current_line().filter(|_| is_script)
    })
}

/// The script's current source location.
fn place(lua: &Lua) -> String {
    let chunk = Chunk::of(lua).0;
    let line = (0..).map_while(|level| line_at(lua, level, chunk)).flatten().next();
    line.map_or_else(|| chunk.to_owned(), |line| format!("{chunk}:{line}"))
}

/// The error message, without the context that mlua adds.
pub(super) fn message(error: &mlua::Error) -> String {
    match error {
        mlua::Error::SyntaxError { message, .. }
        | mlua::Error::RuntimeError(message)
        | mlua::Error::MemoryError(message) => message.lines().next().unwrap_or_default().to_owned(),
        mlua::Error::CallbackError { cause, .. } => message(cause),
        other => other.to_string(),
    }
}

pub(super) fn failure(error: &mlua::Error) -> CommandError {
    CommandError::text(format!("ERR {}", message(error)))
}

/// Extracts the message from a raised value. Command errors include their error code.
pub(super) fn text_of(raised: &Value) -> String {
    match raised {
        Value::Table(table) => match table.raw_get::<Value>("err") {
            Ok(Value::String(text)) => text.to_string_lossy(),
            _ => "ERR unknown error".to_owned(),
        },
        Value::Error(error) => message(error),
        other => other.to_string().unwrap_or_default(),
    }
}

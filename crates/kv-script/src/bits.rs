//! The Lua `bit` library: 32-bit bitwise operations, as in LuaJIT's BitOp.

use mlua::{Lua, Table};

use super::arguments::number;
use super::raw::{Fault, Frame, add};

type Unary = (&'static str, fn(i32) -> i32);
type Binary = (&'static str, fn(i32, i32) -> i32);
type Shift = (&'static str, fn(i32, u32) -> i32);

/// Converts an argument to a 32-bit integer, modulo 2^32.
fn bits(frame: &Frame<'_>, index: usize) -> Result<i32, Fault> {
    let number = number(frame, index)?;
    Ok(match number as i64 {
        whole if whole as f64 == number && whole != i64::MAX => whole as i32,
        _ => number.round_ties_even().rem_euclid(4_294_967_296.0) as u32 as i32,
    })
}

pub(super) fn library(lua: &Lua, library: &Table) -> mlua::Result<()> {
    let one_argument: [Unary; 3] = [("tobit", |a| a), ("bnot", |a| !a), ("bswap", i32::swap_bytes)];
    for (name, operation) in one_argument {
        add(lua, library, name, move |frame| frame.push_number(operation(bits(frame, 0)?).into()))?;
    }
    let folded: [Binary; 3] = [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
    for (name, operation) in folded {
        add(lua, library, name, move |frame| {
            let mut result = bits(frame, 0)?;
            for index in 1..frame.count() {
                result = operation(result, bits(frame, index)?);
            }
            frame.push_number(result.into())
        })?;
    }
    let shifts: [Shift; 5] = [
        ("lshift", |a, by| a << by),
        ("rshift", |a, by| (a as u32 >> by) as i32),
        ("arshift", |a, by| a >> by),
        ("rol", i32::rotate_left),
        ("ror", i32::rotate_right),
    ];
    for (name, operation) in shifts {
        add(lua, library, name, move |frame| {
            frame.push_number(operation(bits(frame, 0)?, bits(frame, 1)? as u32 & 31).into())
        })?;
    }
    add(lua, library, "tohex", |frame| {
        let value = bits(frame, 0)?;
        let digits = if frame.count() > 1 { bits(frame, 1)? } else { 8 };
        let text = if digits < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
        let from = 8 - digits.unsigned_abs().min(8) as usize;
        frame.push_text(text.as_bytes().get(from..).unwrap_or_default())
    })
}

//! Finds the string constants in a compiled script, which usually include the names of the commands that it calls.

/// The type tag that precedes a string constant in Lua 5.1 bytecode. The string's length follows, and counts a
/// terminating zero.
const STRING: u8 = 4;

/// The string constants of a function and of the functions that are defined inside it.
pub(super) fn strings(bytecode: &[u8]) -> impl Iterator<Item = &[u8]> {
    memchr::memchr_iter(STRING, bytecode).filter_map(|at| {
        let (length, rest) = bytecode.get(at + 1..)?.split_first_chunk()?;
        rest.get(..usize::from_ne_bytes(*length))?.strip_suffix(b"\0")
    })
}

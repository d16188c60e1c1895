//! Fills servers with data, in pipelines.

use crate::cluster::Result;

/// Commands per pipeline.
const BATCH: usize = 1000;

/// The name of a key: 16 bytes, the same as the load generators'.
pub fn key(number: usize) -> String {
    format!("key:{number:012}")
}

/// A value of the given size that no server will encode as an integer.
pub fn value(bytes: usize) -> String {
    "x".repeat(bytes)
}

/// Returns a section of a server's `INFO`.
///
/// # Errors
/// If the request fails.
pub fn info(connection: &mut redis::Connection, section: &str) -> Result<String> {
    Ok(redis::cmd("INFO").arg(section).query(connection)?)
}

/// Sends the commands that `command` gives for 0, 1, 2 ... `count` - 1.
///
/// # Errors If a command fails.
pub fn send(
    connection: &mut redis::Connection,
    count: usize,
    command: impl Fn(usize) -> redis::Cmd,
) -> Result<()> {
    for from in (0..count).step_by(BATCH) {
        let mut pipe = redis::pipe();
        for number in from..count.min(from + BATCH) {
            pipe.add_command(command(number)).ignore();
        }
        pipe.query::<()>(connection)?;
    }
    Ok(())
}

/// Sets the keys 0 to `count` - 1 to values of `bytes` bytes.
///
/// # Errors If a write fails.
pub fn set(connection: &mut redis::Connection, count: usize, bytes: usize) -> Result<()> {
    let value = value(bytes);
    send(connection, count, |number| {
        let mut command = redis::cmd("SET");
        command.arg(key(number)).arg(&value);
        command
    })
}

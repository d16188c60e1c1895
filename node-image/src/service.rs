//! Service manager integration: writes the PID file (`pidfile`) and notifies systemd when the node is ready
//! (`supervised`).

use std::ffi::OsString;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;

use kv_types::directive::Settings;

use crate::warning;

/// Writes the PID file. Called as soon as the node has bound its ports and locked its directory, because
/// loading the data can take a long time and service managers look for the file early.
pub(crate) fn write_pid(settings: &Settings) {
    let file = settings.text("pidfile");
    if !file.is_empty()
        && let Err(error) = std::fs::write(file, format!("{}\n", std::process::id()))
    {
        warning!("Failed to write PID file {file}: {error}");
    }
}

/// Tells systemd that the node is ready for clients.
pub(crate) fn begin(settings: &Settings) {
    if let Some(socket) = supervisor(settings)
        && let Err(error) = notify(socket.as_bytes())
    {
        warning!("Cannot notify systemd that the node is ready: {error}");
    }
}

/// Whether a service manager expects a readiness notification. If so, the process must stay in the
/// foreground.
#[must_use]
pub fn is_supervised(settings: &Settings) -> bool {
    supervisor(settings).is_some()
}

/// The service manager's notification socket.
fn supervisor(settings: &Settings) -> Option<OsString> {
    let is_enabled = ["systemd", "auto"].contains(&settings.text("supervised"));
    std::env::var_os("NOTIFY_SOCKET").filter(|socket| is_enabled && !socket.is_empty())
}

/// Removes the PID file at shutdown.
pub(crate) fn end(settings: &Settings) {
    let file = settings.text("pidfile");
    if !file.is_empty() {
        let _ = std::fs::remove_file(file); // like Redis, ignore a file that is already gone
    }
}

/// Sends an `sd_notify(3)` message. A name that starts with `@` is an abstract socket.
fn notify(socket: &[u8]) -> io::Result<()> {
    let address = match socket.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(Path::new(std::ffi::OsStr::from_bytes(socket)))?,
    };
    let text = b"READY=1\nSTATUS=Ready to accept connections\n";
    UnixDatagram::unbound()?.send_to_addr(text, &address).map(drop)
}

//! The implementation for Linux and macOS.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

/// The command that opens a URL in the default browser, and its arguments before the URL.
pub const OPEN_URL: (&str, &[&str]) = (if cfg!(target_os = "macos") { "open" } else { "xdg-open" }, &[]);

/// Lets the child process survive Ctrl-C.
pub fn detach(command: &mut Command) -> &mut Command {
    command.process_group(0)
}

/// Installs handlers for Ctrl-C and SIGTERM, and returns a future that waits for either signal.
pub fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Creates a file that only its owner can read. Fails if the file exists.
pub fn create_file(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

/// Reads a line from the terminal with echo disabled.
pub fn read_password(prompt: &str) -> io::Result<String> {
    let terminal = io::stdin();
    let usual = tcgetattr(&terminal)?;
    let mut silent = usual.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    silent.local_modes.insert(LocalModes::ECHONL);
    tcsetattr(&terminal, OptionalActions::Now, &silent)?;
    let mut line = String::new();
    let read = write!(io::stderr(), "{prompt}").and_then(|()| terminal.read_line(&mut line));
    tcsetattr(&terminal, OptionalActions::Now, &usual)?;
    read.map(|_| line)
}

/// Prepares standard output for ANSI escape sequences. Returns false if it is not a terminal.
pub fn prepare_terminal() -> bool {
    io::stdout().is_terminal()
}

/// The number of rows and columns of standard output.
pub fn terminal_size() -> Option<(u16, u16)> {
    tcgetwinsize(io::stdout()).ok().map(|size| (size.ws_row, size.ws_col))
}

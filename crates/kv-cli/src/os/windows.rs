//! The implementation for Windows.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::path::Path;

use console::Term;
use tokio::process::Command;
use tokio::signal::windows::{ctrl_break, ctrl_c};

/// The command that opens a URL in the default browser, and its arguments before the URL.
pub const OPEN_URL: (&str, &[&str]) = ("rundll32", &["url.dll,FileProtocolHandler"]);

/// Lets the child process survive Ctrl-C.
pub fn detach(command: &mut Command) -> &mut Command {
    const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;
    command.creation_flags(CREATE_NEW_PROCESS_GROUP)
}

/// Installs handlers for Ctrl-C and Ctrl-Break, and returns a future that waits for either event.
pub fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
    let (mut terminate, mut interrupt) = (ctrl_break()?, ctrl_c()?);
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Creates a file that inherits the permissions of its directory. Fails if the file exists.
pub fn create_file(path: &Path) -> io::Result<File> {
    File::create_new(path)
}

/// Reads a line from the terminal with echo disabled.
pub fn read_password(prompt: &str) -> io::Result<String> {
    let terminal = Term::stderr();
    // Without a terminal, `read_secure_line` would return an empty password.
    if !terminal.is_term() {
        return Err(io::Error::other(
            "cannot prompt for a password while stderr is redirected; set KV_PASSWORD",
        ));
    }
    terminal.write_str(prompt)?;
    terminal.read_secure_line()
}

/// Prepares standard output for ANSI escape sequences. Returns false if it is not a terminal.
pub fn prepare_terminal() -> bool {
    anstyle_query::windows::enable_ansi_colors();
    io::stdout().is_terminal()
}

/// The number of rows and columns of standard output.
pub fn terminal_size() -> Option<(u16, u16)> {
    Term::stdout().size_checked()
}

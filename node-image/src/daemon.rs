//! Runs the node in the background (`daemonize`). The parent process waits until the node is ready or has
//! failed to start.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::time::Duration;

use fork::Fork;
use kv_types::directive::Settings;
use rustix::process::{Pid, WaitOptions, waitpid};

use crate::service::is_supervised;

/// Maximum time that the parent process waits. Loading a large dataset takes longer, but service managers do
/// not wait forever.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Which side of the fork the current process is on.
#[derive(Debug)]
pub enum Side {
    /// The parent process, with the code that it should exit with.
    Caller(ExitCode),
    /// The process that runs the node.
    Node(Caller),
}

/// The connection to the parent process, if the node is daemonized.
#[derive(Debug)]
pub struct Caller(Option<UnixStream>);

/// Forks into a new session without a terminal if `daemonize` is set. Must be called before any thread is
/// spawned.
///
/// # Errors
/// Fails if the process cannot fork.
pub fn begin(settings: &Settings) -> io::Result<Side> {
    // A container stops when its PID 1 exits.
    let stays = std::process::id() == 1 || is_supervised(settings);
    if !settings.bool("daemonize") || stays {
        return Ok(Side::Node(Caller(None)));
    }
    let (near, far) = UnixStream::pair()?;
    match fork::fork()? {
        Fork::Child => {
            drop(near);
            rustix::process::setsid()?;
            Ok(Side::Node(Caller(Some(far))))
        }
        Fork::Parent(node) => {
            drop(far);
            await_node(near, node).map(Side::Caller)
        }
    }
}

/// Waits until the node is ready or has exited. In the latter case, returns its exit code.
fn await_node(mut node: UnixStream, id: i32) -> io::Result<ExitCode> {
    node.set_read_timeout(Some(TIMEOUT))?;
    match node.read_exact(&mut [0]) {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(ExitCode::SUCCESS),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            let ended = waitpid(Pid::from_raw(id), WaitOptions::empty())?;
            let code = ended.and_then(|(_, status)| status.exit_status());
            Ok(code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
        }
        Err(error) => Err(error),
    }
}

impl Caller {
    /// Tells the waiting process that the node is ready, and disconnects from the terminal.
    pub fn tell_ready(self) {
        if let Some(mut caller) = self.0 {
            // Flush the startup log to the terminal first.
            crate::log::flush();
            // Ignore errors: without /dev/null the output just stays on the terminal, and the parent may have
            // stopped waiting.
            let _ = fork::redirect_stdio();
            let _ = caller.write_all(&[1]);
        }
    }
}

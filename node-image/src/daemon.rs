//! Runs the node in the background (`daemonize`). The process that the user started waits until the node is ready, or
//! has failed to start.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::time::Duration;

use fork::Fork;
use kv_core::directive::Settings;
use rustix::process::{Pid, WaitOptions, waitpid};

use crate::server::is_supervised;

/// The longest wait of that process. Loading much data takes longer, but service managers do not wait forever.
const PATIENCE: Duration = Duration::from_secs(10);

/// The part of the present process.
#[derive(Debug)]
pub enum Side {
    /// The process that the user started, with its exit code.
    Caller(ExitCode),
    /// The process that runs the node.
    Node(Caller),
}

/// The connection to the process that the user started, if the node runs in the background.
#[derive(Debug)]
pub struct Caller(Option<UnixStream>);

/// Moves the node to the background, in a session without a terminal, if that is configured. There must be no other
/// threads yet.
///
/// # Errors
/// If the system cannot start another process.
pub fn begin(settings: &Settings) -> io::Result<Side> {
    // If the first process of a container ends, the container ends.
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

/// Waits until the node is ready or has ended. If it has ended, returns its exit code.
fn await_node(mut node: UnixStream, id: i32) -> io::Result<ExitCode> {
    node.set_read_timeout(Some(PATIENCE))?;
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
            // The terminal gets the log of the start.
            crate::log::flush();
            // Without /dev/null the output stays on the terminal. The other process may have stopped waiting.
            let _ = fork::redirect_stdio();
            let _ = caller.write_all(&[1]);
        }
    }
}

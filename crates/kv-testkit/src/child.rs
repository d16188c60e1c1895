//! Child processes that cannot outlive their test.

use std::ops::{Deref, DerefMut};
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

/// A child process that is killed on drop.
pub struct Child(std::process::Child);

impl Child {
    /// Starts a command. An error names the binary.
    pub fn spawn(command: &mut Command) -> std::io::Result<Self> {
        command.spawn().map(Self).map_err(|error| {
            let text = format!("cannot start {}: {error}", command.get_program().display());
            std::io::Error::new(error.kind(), text)
        })
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    /// Resident memory in bytes, without the executable's pages, which the kernel may drop at any time.
    pub fn resident(&self) -> usize {
        self.status_bytes("RssAnon:")
    }

    /// Peak resident memory in bytes.
    pub fn peak_memory(&self) -> usize {
        self.status_bytes("VmHWM:")
    }

    fn status_bytes(&self, field: &str) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id())).unwrap();
        let kilobytes = status.split_once(field).unwrap().1.split_whitespace().next().unwrap();
        kilobytes.parse::<usize>().unwrap() << 10
    }
}

impl Deref for Child {
    type Target = std::process::Child;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Child {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // These fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

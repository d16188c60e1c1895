//! The `kubectl kv` plugin.

use std::process::ExitCode;

use clap::Parser;
use kv_cli::{Failure, kubectl, outcome};

/// The usual size of the main thread's stack on Unix. Windows provides only 1 MiB.
const STACK_SIZE: usize = 8 << 20;

fn main() -> ExitCode {
    kv_types::commit::set(option_env!("KV_COMMIT"));
    outcome(match std::thread::Builder::new().stack_size(STACK_SIZE).spawn(run) {
        Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        Err(error) => Err(format!("cannot start a thread: {error}").into()),
    })
}

#[tokio::main]
async fn run() -> Result<ExitCode, Failure> {
    kubectl::run(kubectl::Kubectl::parse()).await
}

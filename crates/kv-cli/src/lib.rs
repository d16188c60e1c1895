//! The command-line interface, with one file per subcommand. Only arguments, output and exit codes belong
//! here.
//!
//! This crate must not decide how a cluster is reconciled. Code that `kubectl-kv` uses must be portable.
//! It has no stable API: `kv-operator` re-exports the released items.

// Other systems lack `run` and `local`, which are the only users of many internal items.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unused_imports))]
#![doc(hidden)]
// The print macros panic on a closed pipe, for example with `| head`.
#![deny(clippy::print_stdout, clippy::print_stderr)]

use std::io::{self, Write};
use std::process::ExitCode;

use clap::{Parser, Subcommand};

mod annotated;
mod backup;
#[cfg(feature = "kubernetes")]
mod caveats;
mod client;
#[cfg(target_os = "linux")]
mod connection_check;
#[cfg(feature = "kubernetes")]
pub mod crd;
mod dashboard;
mod effects;
pub mod gameday;
mod group_preview;
#[cfg(not(feature = "kubernetes"))]
pub mod hook;
mod impact;
#[cfg(feature = "kubernetes")]
pub mod kubectl;
#[cfg(target_os = "linux")]
pub mod local;
mod log_filter;
#[cfg(feature = "kubernetes")]
mod log_format;
mod logs;
mod os;
mod overview;
#[cfg(feature = "kubernetes")]
pub mod plan;
mod reach;
mod rebuild;
mod receipts;
mod report;
mod restart;
#[cfg(feature = "kubernetes")]
mod restart_pods;
mod restore;
#[cfg(all(feature = "kubernetes", target_os = "linux"))]
pub mod run;
mod screen;
mod show;
mod slots;
mod source;
mod start_empty;
#[cfg(feature = "kubernetes")]
mod status;
mod switchover;
#[cfg(test)]
#[cfg(feature = "kubernetes")]
mod testing;

#[cfg(feature = "kubernetes")]
pub use kv_kubernetes::hook;

/// Runs replicated, sharded key-value clusters, on Kubernetes or as local processes.
#[derive(Debug, Parser)]
#[command(name = "kv-operator", version = kv_types::commit::version())]
pub struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the operator, which reconciles the KvClusters in a Kubernetes cluster.
    #[cfg(all(feature = "kubernetes", target_os = "linux"))]
    Run(run::Args),
    /// Print the CustomResourceDefinition as YAML.
    #[cfg(feature = "kubernetes")]
    Crd(crd::Args),
    /// Show what would be done for a KvCluster, without doing it.
    #[cfg(feature = "kubernetes")]
    Plan(plan::Args),
    /// Run a cluster as local processes, without Kubernetes.
    #[cfg(target_os = "linux")]
    Local(local::Args),
}

/// Error for subcommands that need running nodes.
const IS_HIBERNATED: &str = "the cluster is Hibernated; set spec.state to Running first";

/// Why a subcommand failed. The text tells the user what failed, and what to do.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Runs the selected subcommand. The exit code is 1 on failure.
pub async fn execute(cli: Cli) -> ExitCode {
    outcome(match cli.command {
        #[cfg(all(feature = "kubernetes", target_os = "linux"))]
        Command::Run(args) => run::run(args).await,
        #[cfg(feature = "kubernetes")]
        Command::Crd(args) => crd::run(args).await,
        #[cfg(feature = "kubernetes")]
        Command::Plan(args) => plan::run(args).await,
        #[cfg(target_os = "linux")]
        Command::Local(args) => local::run(args).await,
    })
}

/// Prints one or more lines. Ignores a broken pipe, but returns other write errors, such as a full disk.
fn print(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.write_all(b"\n")).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
        _ => Ok(()),
    }
}

/// Reads a KvCluster manifest from a file, or from standard input for `-`. Warns about keys without a value.
fn read_manifest(file: &std::path::Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    if file.as_os_str() == "-" {
        io::Read::read_to_end(&mut io::stdin(), &mut bytes)?;
    } else {
        bytes = std::fs::read(file)?;
    }
    let text = kv_tls::text(&bytes)?;
    kv_api::keys_without_value(&text).iter().for_each(|warning| note(&format!("Warning: {warning}")));
    Ok(text)
}

/// Prints a line to stderr.
fn note(text: &str) {
    // There is nowhere to report a failure to write to stderr.
    let _ = writeln!(io::stderr(), "{text}");
}

/// Converts a result to an exit code. Prints an error and its causes to stderr.
pub fn outcome(outcome: Result<ExitCode, Failure>) -> ExitCode {
    outcome.unwrap_or_else(|failure| {
        let mut text = failure.to_string();
        let mut cause = failure.source();
        while let Some(next) = cause {
            let line = next.to_string();
            if !text.contains(&line) {
                text = format!("{text}: {line}");
            }
            cause = next.source();
        }
        note(&format!("error: {text}"));
        ExitCode::FAILURE
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn the_command_lines_are_sound() {
        super::Cli::command().debug_assert();
        #[cfg(feature = "kubernetes")]
        super::kubectl::Kubectl::command().debug_assert();
    }
}

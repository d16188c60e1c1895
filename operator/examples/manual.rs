//! Writes man pages and shell completions for `kv-operator` and `kubectl kv` to a directory. Usage:
//! `manual DIRECTORY`.

use std::io;
use std::path::PathBuf;

use clap::CommandFactory;
use clap_complete::Shell;
use kv_cli::{Cli, kubectl::Kubectl};

fn main() -> io::Result<()> {
    kv_types::commit::set(option_env!("KV_COMMIT"));
    let folder = std::env::args().nth(1).map(PathBuf::from).ok_or(io::ErrorKind::InvalidInput)?;
    for (mut command, program) in [(Cli::command(), "kv-operator"), (Kubectl::command(), "kubectl-kv")] {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            clap_complete::generate_to(shell, &mut command, program, &folder)?;
        }
        clap_mangen::generate_to(command, &folder)?;
    }
    Ok(())
}

//! The `kv-operator` binary.

use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory, Parser};
use kv_cli::Cli;

#[tokio::main]
async fn main() -> ExitCode {
    kv_types::commit::set(option_env!("KV_COMMIT"));
    kv_cli::execute(Cli::try_parse().unwrap_or_else(|error| suggest_local(error).exit())).await
}

/// Suggests `local up` for `up`, and likewise for the other subcommands of `local`.
fn suggest_local(mut error: clap::Error) -> clap::Error {
    if let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand)
        && std::env::args_os().nth(1).is_some_and(|first| first == name.as_str())
        && Cli::command().find_subcommand("local").is_some_and(|local| local.find_subcommand(name).is_some())
    {
        let suggestion = ContextValue::String(format!("local {name}"));
        error.insert(ContextKind::SuggestedSubcommand, suggestion);
    }
    error
}

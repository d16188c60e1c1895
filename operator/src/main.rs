//! The `kv-operator` binary.

use std::process::ExitCode;

use clap::Parser;

#[tokio::main]
async fn main() -> ExitCode {
    kv_core::commit::set(option_env!("KV_COMMIT"));
    kv_operator::cli::run(kv_operator::cli::Cli::parse()).await
}

//! The `kv-proxy` binary.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use kv_proxy::config::{Listen, ReadFrom, Settings};

/// Presents a KvCluster, a Redis Cluster, or a master with replicas as a single server to non-cluster-aware
/// clients.
///
/// Command-line options override the configuration file. See reference/proxy.md in the manual for all
/// settings.
#[derive(Debug, Parser)]
#[command(version = kv_types::commit::version())]
struct Options {
    /// Seed node addresses, as HOST:PORT
    nodes: Vec<String>,
    /// Configuration file, in YAML or JSON
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Listen address for clients [default: 127.0.0.1:6380]
    #[arg(long, value_name = "IP:PORT")]
    listen: Vec<Listen>,
    /// Listen address for /livez, /readyz and /metrics
    #[arg(long, value_name = "IP:PORT")]
    health_listen: Vec<Listen>,
    /// Which nodes serve reads [default: Master]
    #[arg(long, value_name = "NODES", ignore_case = true)]
    reads_from: Option<ReadFrom>,
    /// Password that the proxy uses for topology discovery
    #[arg(long, env = "KV_PASSWORD", hide_env_values = true)]
    password: Option<String>,
    /// Number of worker threads [default: 1]
    #[arg(long)]
    threads: Option<usize>,
}

fn start(options: Options) -> Result<(), kv_proxy::StartError> {
    let mut settings = options.config.as_deref().map(Settings::read).transpose()?.unwrap_or_default();
    let config = &mut settings.config;
    replace(&mut config.nodes, options.nodes);
    replace(&mut config.listen, options.listen);
    replace(&mut config.health_listen, options.health_listen);
    config.reads.from = options.reads_from.unwrap_or(config.reads.from);
    config.threads = options.threads.unwrap_or(config.threads);
    if config.login.password_file.is_none() {
        config.login.password = options.password.or(config.login.password.take());
    }
    kv_proxy::run_with(settings)
}

fn replace<T>(setting: &mut Vec<T>, option: Vec<T>) {
    if !option.is_empty() {
        *setting = option;
    }
}

fn main() -> ExitCode {
    kv_types::commit::set(option_env!("KV_COMMIT"));
    let options = Options::parse();
    let log = tracing_subscriber::fmt().with_writer(std::io::stderr).with_target(false);
    log.with_ansi(std::io::stderr().is_terminal()).log_internal_errors(false).init();
    match start(options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("kv-proxy: {error}");
            ExitCode::FAILURE
        }
    }
}

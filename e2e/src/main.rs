//! `kv-e2e`: the ledger as a program of its own (it runs as a pod), and the measurements of docs/performance.md.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};
use kv_core::slot::SlotSet;
use kv_e2e::cluster::Error;
use kv_e2e::ledger::route::Access;
use kv_e2e::ledger::{Options, wire};
use kv_e2e::peer::{self, Scale};
use kv_e2e::scenario::Size;
use kv_e2e::turnover::{self, Route, Server, Writer};
use kv_e2e::{detection, failovers, fanout, fleet, history, measure, plain, sentinel, stock};

/// Drives real clusters under test.
#[derive(Parser)]
#[command(version = kv_core::commit::version())]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Write unique values and keep account of them; requests on standard input, replies on standard output.
    Ledger {
        /// An address of the cluster, HOST:PORT; can be given several times.
        #[arg(long, required = true)]
        seed: Vec<String>,
        /// File that holds the password of the default user.
        #[arg(long)]
        password_file: Option<PathBuf>,
        /// Microseconds between the beginnings of two writes of a writer.
        #[arg(long, default_value_t = 2000)]
        pace_us: u64,
        /// Writers for each shard.
        #[arg(long, default_value_t = 1)]
        lanes: usize,
        /// Writers over all slots through the cluster client.
        #[arg(long, default_value_t = 1)]
        cluster_lanes: usize,
        /// Wait 10 s for an answer, instead of leaving a silent master after a second.
        #[arg(long)]
        patient: bool,
    },
    /// Print a digest of keys of every type.
    Stock {
        /// An address of the cluster, HOST:PORT; can be given several times.
        #[arg(long, required = true)]
        seed: Vec<String>,
        /// File that holds the password of the default user.
        #[arg(long)]
        password_file: Option<PathBuf>,
        /// Put the keys there before.
        #[arg(long)]
        fill: bool,
    },
    /// Read and write as clients that know no cluster. Each line on standard input is answered when all clients have made more
    /// requests; at its end, print what they noticed as JSON.
    Plain {
        /// HOST:PORT
        #[arg(long)]
        address: String,
        /// File that holds the password of the default user.
        #[arg(long)]
        password_file: Option<PathBuf>,
    },
    /// Send one command to one node and print the reply.
    Ask {
        /// HOST:PORT
        #[arg(long)]
        address: String,
        /// File that holds the password of the default user.
        #[arg(long)]
        password_file: Option<PathBuf>,
        /// The command and its arguments.
        #[arg(required = true, last = true)]
        command: Vec<String>,
    },
    /// Fill a running server, write to it until the nodes of a KvCluster have taken over from it, read everything back, and
    /// print what is missing.
    Turnover {
        /// HOST:PORT of the server that is taken over from.
        #[arg(long)]
        source: String,
        /// Its password.
        #[arg(long)]
        source_password: Option<String>,
        /// HOST:PORT of the nodes that take over, all of one shard.
        #[arg(long, required = true)]
        node: Vec<String>,
        /// File that holds their password.
        #[arg(long)]
        password_file: Option<PathBuf>,
        /// Keys to begin with.
        #[arg(long, default_value_t = 100_000)]
        keys: u64,
    },
    /// Make the pods of an API server that has no kubelets, that of the current kubeconfig, and answer for their nodes, which have no
    /// data. Commands on standard input: `end NODE`, `freeze NODE`, `thaw NODE`, `count`.
    Kubelet,
    /// Measure, and print the figures as Markdown.
    #[command(subcommand)]
    Bench(Bench),
    /// Do nothing until told to stop; a pod's main process, beside which ledgers are started.
    Idle,
}

#[derive(Subcommand)]
enum Bench {
    /// Faults of a cluster of processes of this machine.
    Local {
        /// Runs of each fault.
        #[arg(long, default_value_t = 10)]
        rounds: usize,
    },
    /// Faults of a cluster on the Kubernetes of the current kubeconfig, made by e2e/kind/cluster.
    Kind {
        /// Runs of each fault.
        #[arg(long, default_value_t = 10)]
        rounds: usize,
        /// Acknowledge writes under Quorum, not under Async.
        #[arg(long)]
        quorum: bool,
    },
    /// Failover of a local cluster beside that of Valkey with three sentinels (KV_PEER: the path of its server).
    Sentinel {
        /// Runs of each fault.
        #[arg(long, default_value_t = 5)]
        rounds: usize,
    },
    /// Many failovers of local clusters: masters are killed, frozen and cut off; half under Quorum, half under Async.
    Failovers {
        /// How many.
        #[arg(long, default_value_t = 500)]
        count: usize,
        /// What the choices are drawn from.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Record a history of a local cluster under Quorum with faults, and check that it is linearizable. Needs Go.
    History {
        /// The least number of operations.
        #[arg(long, default_value_t = 1_000_000)]
        operations: u64,
        /// The least number of faults.
        #[arg(long, default_value_t = 200)]
        faults: usize,
        /// What requests and faults are drawn from.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// With downAfter 500ms: how soon a silent master is replaced, and how often a healthy one is under load.
    Detection {
        /// Shards under load.
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..))]
        shards: u16,
        /// Replicas of each shard.
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=8))]
        replicas: u16,
        /// Minutes under load.
        #[arg(long, default_value_t = 60)]
        minutes: u64,
        /// Moves of a sorted set of 500 MB.
        #[arg(long, default_value_t = 6)]
        moves: usize,
        /// Threads that keep the cores busy during load and moves.
        #[arg(long, default_value_t = 4)]
        spinners: usize,
        /// Runs of each fault.
        #[arg(long, default_value_t = 10)]
        rounds: usize,
    },
    /// What replicas cost their master, as a Star and as a Tree.
    Fanout {
        /// Runs of each.
        #[arg(long, default_value_t = 3)]
        rounds: usize,
        /// Seconds that are measured in each.
        #[arg(long, default_value_t = 5)]
        seconds: u64,
    },
    /// Backup and restore of a local cluster beside BGSAVE and an upload on Valkey (KV_PEER: the path of its server), both into
    /// SeaweedFS; and what the stream costs a master.
    Backup {
        /// What to measure, separated by commas.
        #[arg(long, default_value = "times,latency,stream", value_delimiter = ',')]
        parts: Vec<peer::backup::Part>,
        /// Sizes of the data, separated by commas.
        #[arg(long, default_values_t = [1000, 5000], value_delimiter = ',')]
        megabytes: Vec<usize>,
        /// Pairs of runs.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
        rounds: u16,
    },
    /// The speed of SET and the memory of a string at an active-active site, beside an ordinary cluster. Needs redis-benchmark.
    ActiveActive {
        /// Pairs of runs.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
        rounds: u16,
        /// Do less.
        #[arg(long)]
        quick: bool,
    },
    /// Ten times more data than memory, beside Kvrocks; and a restart beside Valkey (KV_PEER: the path of its server). Needs root.
    Tiering {
        /// What to measure, separated by commas.
        #[arg(long, default_value = "keys,speed,life,collections", value_delimiter = ',')]
        parts: Vec<peer::tiering::Part>,
        /// The size of the data. A tenth of it is `maxmemory`.
        #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(500..))]
        megabytes: u32,
        /// The server of Kvrocks.
        #[arg(long, default_value = "kvrocks")]
        kvrocks: PathBuf,
    },
    /// A full cache whose values shift, beside Valkey (KV_PEER: the path of its server). Needs root.
    Cache {
        /// For how long.
        #[arg(long, default_value_t = 1200)]
        seconds: usize,
    },
    /// One node and one shard beside Valkey (KV_PEER: the path of its server) and Redis (KV_PEER_REDIS, optional).
    Peer {
        /// Only rows whose name contains this, in any case; or one table: bare, commands, deployed, waiting, loading, others.
        #[arg(long, value_name = "PATTERN", default_value = "", hide_default_value = true)]
        rows: String,
        /// Turns of each server in a row; a fifth as many in the table `others` [default: 5, quick 2]
        #[arg(long)]
        rounds: Option<usize>,
        /// Do less, in some minutes.
        #[arg(long)]
        quick: bool,
        /// A document whose marked section is replaced by the whole table.
        #[arg(long, conflicts_with = "rows")]
        write: Option<PathBuf>,
    },
}

#[tokio::main]
async fn main() -> ExitCode {
    kv_core::commit::set(option_env!("KV_COMMIT"));
    let result = match Arguments::parse().command {
        Command::Ledger { seed, password_file, pace_us, lanes, cluster_lanes, patient } => {
            let access = password(password_file).map(|password| Access { seeds: seed, password });
            match access {
                Ok(access) => {
                    let options = Options {
                        pace: Duration::from_micros(pace_us),
                        lanes_per_shard: lanes,
                        cluster_lanes,
                        patient,
                        ..Options::new(access)
                    };
                    wire::serve(options, tokio::io::stdin(), tokio::io::stdout())
                        .await
                        .map_err(|e| e.to_string())
                }
                Err(error) => Err(error),
            }
        }
        Command::Stock { seed, password_file, fill } => look_at_stock(seed, password_file, fill).await,
        Command::Plain { address, password_file } => match password(password_file) {
            Ok(password) => alone(move || plain::serve(&address, password.as_deref())).await,
            Err(error) => Err(error),
        },
        Command::Ask { address, password_file, command } => ask(&address, password_file, &command).await,
        Command::Turnover { source, source_password, node, password_file, keys } => {
            let source = Server { address: source, password: source_password };
            let blocking = tokio::task::spawn_blocking(move || turn_over(source, node, password_file, keys));
            blocking.await.unwrap_or_else(|error| Err(error.to_string()))
        }
        Command::Kubelet => play_kubelet().await,
        Command::Bench(what) => bench(what).await,
        Command::Idle => idle().await.map_err(|error| error.to_string()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("kv-e2e: {error}");
            ExitCode::FAILURE
        }
    }
}

fn password(file: Option<PathBuf>) -> Result<Option<String>, String> {
    file.map(|file| match std::fs::read_to_string(&file) {
        Ok(text) => Ok(text.trim_end_matches('\n').to_owned()),
        Err(error) => Err(format!("cannot read the password file {}: {error}", file.display())),
    })
    .transpose()
}

async fn bench(what: Bench) -> Result<(), String> {
    let page = match what {
        Bench::Local { rounds } => measure::local(rounds).await,
        Bench::Kind { rounds, quorum } => measure::kind(rounds, quorum).await,
        Bench::Sentinel { rounds } => match peer::program() {
            Ok(peer) => sentinel::compare(&peer, rounds).await,
            Err(error) => Err(error),
        },
        Bench::Failovers { count, seed } => failovers::measure(count, seed).await,
        Bench::History { operations, faults, seed } => {
            history::run(history::Options { operations, faults, pause: Duration::ZERO, seed }).await
        }
        Bench::Detection { shards, replicas, minutes, moves, spinners, rounds } => {
            let size = Size { shards: shards.into(), nodes: usize::from(replicas) + 1 };
            detection::measure(detection::Trial { size, minutes, moves, spinners, rounds }).await
        }
        Bench::Fanout { rounds, seconds } => {
            let blocking = tokio::task::spawn_blocking(move || fanout::measure(rounds, seconds));
            blocking.await.map_err(|error| error.to_string())?
        }
        Bench::Backup { parts, megabytes, rounds } => {
            peer::backup::measure(&parts, &megabytes, rounds.into()).await
        }
        Bench::ActiveActive { rounds, quick } => {
            peer::active::measure(if quick { Scale::QUICK } else { Scale::FULL }, rounds.into()).await
        }
        Bench::Tiering { parts, megabytes, kvrocks } => {
            peer::tiering::measure(&parts, megabytes as usize, &kvrocks).await
        }
        Bench::Cache { seconds } => {
            let blocking =
                tokio::task::spawn_blocking(move || peer::Bench::find(Scale::FULL)?.cache(seconds));
            blocking.await.map_err(|error| error.to_string())?
        }
        Bench::Peer { rows, rounds, quick, write } => {
            let (scale, usual) = if quick { (Scale::QUICK, 2) } else { (Scale::FULL, 5) };
            let rounds = rounds.unwrap_or(usual);
            let blocking =
                tokio::task::spawn_blocking(move || compare(&rows, rounds, scale, write.as_deref()));
            return blocking.await.map_err(|error| error.to_string())?;
        }
    };
    println!("{}", page.map_err(|error| error.to_string())?);
    Ok(())
}

/// Prints the section of the document, and writes it unless a row has failed.
fn compare(rows: &str, rounds: usize, scale: Scale, document: Option<&Path>) -> Result<(), String> {
    let bench = peer::Bench::find(scale).map_err(|error| error.to_string())?;
    let report = bench.report(rows, rounds).map_err(|error| error.to_string())?;
    let section = report.section();
    println!("{section}");
    report.complete().map_err(|error| error.to_string())?;
    document.map_or(Ok(()), |path| write_section(path, &section))
}

fn write_section(path: &Path, section: &str) -> Result<(), String> {
    let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
    let text = std::fs::read_to_string(path).map_err(|error| failed(&error))?;
    let text = peer::table::replace(&text, section).map_err(|error| failed(&error))?;
    std::fs::write(path, text).map_err(|error| failed(&error))
}

async fn look_at_stock(seeds: Vec<String>, password_file: Option<PathBuf>, fill: bool) -> Result<(), String> {
    let access = Access { seeds, password: password(password_file)? };
    println!("{}", stock::take(&access, fill).await.map_err(|error| error.to_string())?);
    Ok(())
}

async fn ask(address: &str, password_file: Option<PathBuf>, command: &[String]) -> Result<(), String> {
    let access = Access { seeds: Vec::new(), password: password(password_file)? };
    let mut connection = access
        .connect(address, Duration::from_secs(5))
        .await
        .map_err(|error| format!("{address}: {error}"))?;
    let mut request = redis::Cmd::new();
    for argument in command {
        request.arg(argument);
    }
    let reply: redis::Value =
        request.query_async(&mut connection).await.map_err(|error| error.to_string())?;
    match redis::from_redis_value_ref::<String>(&reply) {
        Ok(text) => println!("{text}"),
        Err(_) => println!("{reply:?}"),
    }
    Ok(())
}

/// Says `filled` once the server is, and in the end how it went.
fn turn_over(
    source: Server,
    nodes: Vec<String>,
    password_file: Option<PathBuf>,
    keys: u64,
) -> Result<(), String> {
    const WITHIN: Duration = Duration::from_secs(300);
    let password = password(password_file)?;
    let nodes = nodes.into_iter().map(|address| Server { address, password: password.clone() }).collect();
    let routes = vec![Route { slots: SlotSet::all(), source, nodes }];
    let turnover = || {
        let mut expected = turnover::fill(&routes, keys)?;
        let writer = Writer::start(routes.clone());
        println!("filled");
        let outcome = writer.finish(WITHIN)?;
        expected.extend(outcome.kept);
        let missing = turnover::missing(&routes, &expected)?;
        let (keys, gap_ms) = (expected.len(), outcome.gap.as_millis());
        println!("{keys} keys, {} missing, no write was taken for {gap_ms} ms", missing.len());
        match missing.first() {
            None => Ok(()),
            Some(first) => {
                Err(Error::Unexpected(format!("{} are lost, first of all {first}", missing.len())))
            }
        }
    };
    turnover().map_err(|error| error.to_string())
}

/// Runs what waits for its standard input.
async fn alone(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> Result<(), String> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(io::Error::from).flatten().map_err(|error| error.to_string())
}

async fn play_kubelet() -> Result<(), String> {
    let client = kube::Client::try_default().await.map_err(|error| error.to_string())?;
    let nodes = fleet::Fleet::default();
    let kubelet = fleet::kubelet::Kubelet::new(client, nodes.clone());
    tokio::select! {
        ended = kubelet.run() => ended.map_err(|error| error.to_string()),
        read = alone(move || fleet::command::obey_all(&nodes)) => read,
    }
}

async fn idle() -> std::io::Result<()> {
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        result = tokio::signal::ctrl_c() => result,
    }
}

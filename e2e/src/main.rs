//! `kv-e2e`: runs the ledger as a standalone binary (for use in a pod), the swarm test, and the benchmarks
//! in docs/reference/performance.md.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};
use kv_e2e::cluster::Error;
use kv_e2e::ledger::route::Access;
use kv_e2e::ledger::{Options, wire};
use kv_e2e::peer::{self, Scale};
use kv_e2e::scenario::Size;
use kv_e2e::turnover::{self, Route, Server, Writer};
use kv_e2e::{detection, failovers, fanout, fleet, history, measure, plain, sentinel, stock, swarm};
use kv_types::slot::SlotSet;

/// End-to-end test clients and benchmarks for kvcluster.
#[derive(Parser)]
#[command(version = kv_types::commit::version())]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Write unique values and track their outcomes. Controlled through standard input and output.
    Ledger {
        /// An address of the cluster, HOST:PORT; can be given several times.
        #[arg(long, required = true)]
        seed: Vec<String>,
        /// File that holds the password of the default user.
        #[arg(long)]
        password_file: Option<PathBuf>,
        /// Interval between each writer's writes, in microseconds.
        #[arg(long, default_value_t = 2000)]
        pace_us: u64,
        /// Number of writers per shard.
        #[arg(long, default_value_t = 1)]
        lanes: usize,
        /// Number of cluster client writers, which cover all slots.
        #[arg(long, default_value_t = 1)]
        cluster_lanes: usize,
        /// Wait 10 s for a reply, instead of abandoning an unresponsive master after 1 s.
        #[arg(long)]
        patient: bool,
    },
    /// Write or verify the dataset of the large data scenario, and print its number of rows.
    LargeData {
        /// The proxy's address, HOST:PORT.
        #[arg(long)]
        address: String,
        /// File that holds the password of the default user.
        #[arg(long)]
        password_file: Option<PathBuf>,
        action: kv_e2e::large_data::client::Action,
        rows: usize,
    },
    /// Print a digest of the sample keys, which cover every data type.
    Stock {
        /// An address of the cluster, HOST:PORT; can be given several times.
        #[arg(long, required = true)]
        seed: Vec<String>,
        /// File that holds the password of the default user.
        #[arg(long)]
        password_file: Option<PathBuf>,
        /// Write the keys first.
        #[arg(long)]
        fill: bool,
    },
    /// Read and write with non-cluster-aware clients. Each line on standard input gets a reply once all
    /// clients have made progress. At EOF, print a JSON report.
    Plain {
        /// Seconds after which a client without a reply reconnects.
        #[arg(long, default_value_t = 300)]
        timeout: u64,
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
    /// Fill an existing server and keep writing through its cutover to a KvCluster, then report any missing
    /// keys.
    Turnover {
        /// HOST:PORT of the source server.
        #[arg(long)]
        source: String,
        /// Password of the source server.
        #[arg(long)]
        source_password: Option<String>,
        /// HOST:PORT of the target nodes, which must be in one shard.
        #[arg(long, required = true)]
        node: Vec<String>,
        /// File that contains the password of the target nodes.
        #[arg(long)]
        password_file: Option<PathBuf>,
        /// Initial number of keys.
        #[arg(long, default_value_t = 100_000)]
        keys: u64,
    },
    /// Simulate kubelets and dataless nodes for the bare API server in the current kubeconfig. Commands on
    /// standard input: `end NODE...`, `freeze NODE...`, `thaw NODE...`, `count`.
    Kubelet,
    /// Test local clusters with random combinations of features, workloads and faults. KV_BIN_DIR selects the
    /// binaries.
    Swarm(swarm::Options),
    /// Run a benchmark and print the results as Markdown.
    #[command(subcommand)]
    Bench(Bench),
    /// Sleep until terminated. Used as the main process of the client pod.
    Idle,
}

#[derive(Subcommand)]
enum Bench {
    /// Measure failover in a cluster of local processes.
    Local {
        /// Runs of each fault.
        #[arg(long, default_value_t = 10)]
        rounds: usize,
    },
    /// Measure failover on the Kubernetes cluster in the current kubeconfig, created by e2e/kind/cluster.
    Kind {
        /// Runs of each fault.
        #[arg(long, default_value_t = 10)]
        rounds: usize,
        /// Use Quorum acknowledgment instead of Async.
        #[arg(long)]
        quorum: bool,
    },
    /// Compare failovers and partial failures with Valkey and three Sentinels (set KV_PEER to the valkey-server
    /// path). Requires root.
    Sentinel(sentinel::Options),
    /// Repeatedly kill, freeze and partition local masters, half in Quorum mode and half in Async mode.
    Failovers {
        /// Number of failovers.
        #[arg(long, default_value_t = 500)]
        count: usize,
        /// Random seed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Check that a local cluster in Quorum mode is linearizable under faults. Requires Go.
    History {
        /// Minimum number of operations.
        #[arg(long, default_value_t = 1_000_000)]
        operations: u64,
        /// Minimum number of faults.
        #[arg(long, default_value_t = 200)]
        faults: usize,
        /// Random seed for requests and faults.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Also inject partial failures of the network, CPU and file descriptors. Requires root.
        #[arg(long)]
        partial_failures: bool,
    },
    /// Measure failover time and false failovers under load, with downAfter set to 500ms. Requires root.
    Detection {
        /// Shards under load.
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..))]
        shards: u16,
        /// Replicas per shard.
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=8))]
        replicas: u16,
        /// Minutes under load.
        #[arg(long, default_value_t = 60)]
        minutes: u64,
        /// Number of times to migrate a 500 MB sorted set.
        #[arg(long, default_value_t = 6)]
        moves: usize,
        /// Number of busy-loop threads that compete for CPU during load and migrations.
        #[arg(long, default_value_t = 4)]
        spinners: usize,
        /// Runs of each fault.
        #[arg(long, default_value_t = 10)]
        rounds: usize,
        /// Percentage of packets to drop.
        #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(..100))]
        packet_loss: u8,
    },
    /// Measure the master's replication overhead in Star and Tree topologies.
    Fanout {
        /// Runs per configuration.
        #[arg(long, default_value_t = 3)]
        rounds: usize,
        /// Duration of each run, in seconds.
        #[arg(long, default_value_t = 5)]
        seconds: u64,
    },
    /// Compare backup and restore with BGSAVE plus upload on Valkey (set KV_PEER to the valkey-server path),
    /// both using SeaweedFS. Also measure the overhead of continuous archiving.
    Backup {
        /// What to measure, separated by commas.
        #[arg(long, default_value = "times,latency,stream", value_delimiter = ',')]
        parts: Vec<peer::backup::Benchmark>,
        /// Sizes of the data, separated by commas.
        #[arg(long, default_values_t = [1000, 5000], value_delimiter = ',')]
        megabytes: Vec<usize>,
        /// Pairs of runs.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
        rounds: u16,
    },
    /// Compare SET throughput and memory per key between an active-active site and an ordinary cluster.
    /// Requires redis-benchmark.
    ActiveActive {
        /// Pairs of runs.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
        rounds: u16,
        /// Use a smaller workload.
        #[arg(long)]
        quick: bool,
    },
    /// Compare tiering with Kvrocks on a dataset ten times the size of memory, and restart time with Valkey
    /// (set KV_PEER to the valkey-server path). Requires root.
    Tiering {
        /// What to measure, separated by commas.
        #[arg(long, default_value = "keys,speed,life,collections", value_delimiter = ',')]
        parts: Vec<peer::tiering::Benchmark>,
        /// Dataset size. `maxmemory` is set to a tenth of this.
        #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(500..))]
        megabytes: u32,
        /// Path to the Kvrocks server.
        #[arg(long, default_value = "kvrocks")]
        kvrocks: PathBuf,
    },
    /// Compare with Valkey as a full cache whose value sizes and types change (set KV_PEER to the
    /// valkey-server path). Requires root.
    Cache {
        /// Duration in seconds.
        #[arg(long, default_value_t = 1200)]
        seconds: usize,
    },
    /// Compare one node and one shard with Valkey (set KV_PEER to the valkey-server path) and optionally
    /// Redis (KV_PEER_REDIS).
    Peer {
        /// Run only rows whose name contains PATTERN (case-insensitive), or one table: bare, commands,
        /// deployed, waiting, steady, loading, others.
        #[arg(long, value_name = "PATTERN", default_value = "", hide_default_value = true)]
        rows: String,
        /// Runs per server for each row; most `others` rows use a fifth as many [default: 5, or 2 with
        /// --quick]
        #[arg(long)]
        rounds: Option<usize>,
        /// Use a smaller workload that takes a few minutes.
        #[arg(long)]
        quick: bool,
        /// Replace the marked section of this document with the results.
        #[arg(long, conflicts_with = "rows")]
        write: Option<PathBuf>,
    },
}

#[tokio::main]
async fn main() -> ExitCode {
    kv_types::commit::set(option_env!("KV_COMMIT"));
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
        Command::Stock { seed, password_file, fill } => print_stock(seed, password_file, fill).await,
        Command::Plain { timeout, address, password_file } => match password(password_file) {
            Ok(password) => {
                alone(move || plain::serve(&address, password.as_deref(), Duration::from_secs(timeout))).await
            }
            Err(error) => Err(error),
        },
        Command::LargeData { address, password_file, action, rows } => {
            alone(move || {
                let password = password(password_file).map_err(io::Error::other)?;
                println!("{}", kv_e2e::large_data::client::run(&address, password.as_deref(), action, rows)?);
                Ok(())
            })
            .await
        }
        Command::Ask { address, password_file, command } => query(&address, password_file, &command).await,
        Command::Turnover { source, source_password, node, password_file, keys } => {
            let source = Server { address: source, password: source_password };
            let blocking = tokio::task::spawn_blocking(move || turn_over(source, node, password_file, keys));
            blocking.await.unwrap_or_else(|error| Err(error.to_string()))
        }
        Command::Kubelet => play_kubelet().await,
        Command::Swarm(options) => alone(move || swarm::run(&options).map_err(io::Error::other)).await,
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
        Bench::Sentinel(options) => {
            let blocking =
                tokio::task::spawn_blocking(move || sentinel::compare(&peer::program()?, &options));
            blocking.await.map_err(|error| error.to_string())?
        }
        Bench::Failovers { count, seed } => failovers::measure(count, seed).await,
        Bench::History { operations, faults, seed, partial_failures } => {
            history::run(history::Options {
                operations,
                faults,
                pause: Duration::ZERO,
                seed,
                group_size: None,
                partial_failures,
            })
            .await
        }
        Bench::Detection { shards, replicas, minutes, moves, spinners, rounds, packet_loss } => {
            let size = Size { shards: shards.into(), nodes: usize::from(replicas) + 1 };
            let down_after = Duration::from_millis(500);
            let trial = detection::Trial { size, minutes, moves, spinners, rounds, down_after, packet_loss };
            let blocking = tokio::task::spawn_blocking(move || detection::measure(trial));
            blocking.await.map_err(|error| error.to_string())?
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

/// Prints the results, and writes them to the document unless a row has failed.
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

async fn print_stock(seeds: Vec<String>, password_file: Option<PathBuf>, fill: bool) -> Result<(), String> {
    let access = Access { seeds, password: password(password_file)? };
    println!("{}", stock::take(&access, fill).await.map_err(|error| error.to_string())?);
    Ok(())
}

async fn query(address: &str, password_file: Option<PathBuf>, command: &[String]) -> Result<(), String> {
    let access = Access { seeds: Vec::new(), password: password(password_file)? };
    let mut connection = access
        .connect(address, Duration::from_secs(5))
        .await
        .map_err(|error| format!("{address}: {error}"))?;
    // Long enough for a reply of hundreds of megabytes.
    connection.set_response_timeout(Duration::from_secs(120));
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

/// Runs the cutover test. Prints `filled` once the source is populated, and a summary at the end.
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
                Err(Error::Unexpected(format!("{} keys were lost, including {first}", missing.len())))
            }
        }
    };
    turnover().map_err(|error| error.to_string())
}

/// Runs work that blocks on standard input on a separate thread.
async fn alone(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> Result<(), String> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(io::Error::from).flatten().map_err(|error| error.to_string())
}

async fn play_kubelet() -> Result<(), String> {
    let client = kube::Client::try_default().await.map_err(|error| error.to_string())?;
    let nodes = fleet::Fleet::default();
    let kubelet = fleet::kubelet::Kubelet::new(client, nodes.clone());
    tokio::select! {
        () = kubelet.run() => Ok(()),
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

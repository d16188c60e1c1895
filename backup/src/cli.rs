//! The command line.

use std::ffi::OsString;
use std::io::{IsTerminal, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand, ValueEnum};
use jiff::Timestamp;
use kv_core::backup::orders::{Progress, StoreSettings};
use kv_core::slot::even_share;
use kv_data::rdb::Dialect;
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::error::{Error, Result};
use crate::restore::files::{Layout, Share};
use crate::restore::find::{self, Target};
use crate::store::Store;
use crate::time::shown;

/// Archives a cluster in an object store, and restores it to any second.
#[derive(Parser)]
#[command(name = "kv-backup", version = kv_core::commit::version())]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Archive or restore a cluster; the operator starts this.
    Run {
        /// The settings, as JSON.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// List the backups in a store, and the times that can be restored.
    List {
        #[command(flatten)]
        store: StoreOptions,
        /// Only those of this cluster: NAME or NAME/UID.
        #[arg(long)]
        cluster: Option<String>,
    },
    /// Write a backup or a moment as RDB files, which Redis and Valkey load.
    Export(Export),
    /// Become another program, which ends when the parent of this process does.
    #[command(hide = true)]
    Child { program: OsString, arguments: Vec<OsString> },
}

#[derive(Args)]
struct StoreOptions {
    /// The store: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///FOLDER.
    #[arg(long)]
    url: String,
    /// The URL of the service, if it is not that of the cloud.
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// The region of an S3 bucket.
    #[arg(long)]
    region: Option<String>,
    /// The authorities that sign the certificate of the service.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// A folder with a file for each entry of the credentials' Secret, such as AWS_ACCESS_KEY_ID.
    #[arg(long, value_name = "FOLDER")]
    credentials_dir: Option<PathBuf>,
    /// Use the identity of this pod instead.
    #[arg(long, conflicts_with = "credentials_dir")]
    workload_identity: bool,
    /// A folder with the file `key`, and any older keys, if the backups are encrypted.
    #[arg(long, value_name = "FOLDER")]
    keys_dir: Option<PathBuf>,
}

#[derive(Args)]
struct Export {
    #[command(flatten)]
    store: StoreOptions,
    /// Whose backups: NAME or NAME/UID.
    #[arg(long)]
    cluster: String,
    /// The name of a backup. Without it and --time, the latest moment is written.
    #[arg(long, value_name = "NAME", conflicts_with = "time")]
    backup: Option<String>,
    /// A time in RFC 3339, such as 2026-12-26T09:00:00Z. The last moment until then is written.
    #[arg(long)]
    time: Option<Timestamp>,
    /// Only keys that match this pattern; can be given several times.
    #[arg(long, value_name = "PATTERN")]
    keys: Vec<String>,
    /// Divide the slots evenly among so many files: shard-0.rdb, and so on. One file is called dump.rdb.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1000))]
    shards: u16,
    /// Who loads the files. This matters only if fields of hashes expire.
    #[arg(long, value_enum, default_value_t = Server::Redis)]
    dialect: Server,
    /// The folder for the files. No file is overwritten.
    #[arg(long, value_name = "FOLDER", default_value = ".")]
    dir: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum Server {
    Redis,
    Valkey,
}

impl StoreOptions {
    fn open(self) -> Result<std::sync::Arc<Store>> {
        let Self { url, endpoint, region, ca_file, credentials_dir, workload_identity, keys_dir } = self;
        // A store would create the folder, and these commands only read.
        if let Some(folder) = url::Url::parse(&url).ok().filter(|url| url.scheme() == "file")
            && let Ok(folder) = folder.to_file_path()
        {
            std::fs::metadata(&folder).map_err(Error::file(&folder))?;
        }
        Store::open(&StoreSettings {
            url,
            endpoint,
            region,
            ca_file,
            credentials_dir,
            workload_identity,
            keys_dir,
        })
    }
}

pub(crate) fn main() -> ExitCode {
    match run(Arguments::parse().command) {
        Ok(text) => {
            // Nobody may read any more, as after `head`.
            let _ = std::io::stdout().write_all(text.as_bytes());
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("kv-backup: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Returns what is to be printed.
fn run(command: Command) -> Result<String> {
    if let Command::Child { program, arguments } = &command {
        let bound = set_parent_process_death_signal(Some(Signal::KILL)).map_err(std::io::Error::from);
        let error = bound.err().unwrap_or_else(|| std::process::Command::new(program).args(arguments).exec());
        return Err(Error::file(Path::new(program))(error));
    }
    // This fails only if there is a provider already.
    let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
    let runtime = tokio::runtime::Runtime::new()
        .map_err(|error| Error::Settings(format!("cannot start threads: {error}")))?;
    let outcome = runtime.block_on(async {
        match command {
            Command::Run { config } => {
                tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).with_target(false).init();
                crate::service::run(&config).await.map(|()| String::new())
            }
            Command::List { store, cluster } => list(store, cluster).await,
            Command::Export(options) => tokio::select! {
                outcome = export(options) => outcome,
                _ = tokio::signal::ctrl_c() => Err(Error::Settings("interrupted; no file was written".to_owned())),
            },
            Command::Child { .. } => Ok(String::new()),
        }
    });
    runtime.shutdown_background();
    outcome
}

async fn list(store: StoreOptions, cluster: Option<String>) -> Result<String> {
    let store = store.open()?;
    let names = match cluster {
        Some(name) => vec![name],
        None => store
            .list("")
            .await?
            .0
            .into_iter()
            .filter(|name| kv_core::backup::orders::is_name(name))
            .collect(),
    };
    let mut lines = Vec::new();
    for name in names {
        for (archive, backups) in find::archives(&store, &name).await? {
            let contents = find::contents(&archive, backups).await?;
            let (from, until) = contents.span.unwrap_or_default();
            lines.push(format!(
                "{}: restorable from {} until {}",
                archive.cluster,
                shown(from),
                shown(until)
            ));
            lines.extend(
                contents
                    .gaps
                    .iter()
                    .map(|(from, to)| format!("  not between {} and {}", shown(*from), shown(*to))),
            );
            for backup in contents.backups {
                let (time, keys, bytes) = (shown(backup.time_ms), backup.keys, backup.bytes);
                lines.push(format!(
                    "  {}  {time}  {} shards, {keys} keys, {bytes} bytes",
                    backup.name, backup.shards
                ));
            }
        }
    }
    if lines.is_empty() {
        return Err(Error::NotRestorable(format!("{} has no backups", store.url(""))));
    }
    Ok(lines.join("\n") + "\n")
}

async fn export(options: Export) -> Result<String> {
    let Export { store, cluster, backup, time, keys, shards, dialect, dir } = options;
    let name = |index: u16| if shards == 1 { "dump.rdb".to_owned() } else { format!("shard-{index}.rdb") };
    if let Some(path) = (0..shards).map(|index| dir.join(name(index))).find(|path| path.exists()) {
        return Err(Error::Settings(format!(
            "{} exists; move it away, or choose another --dir",
            path.display()
        )));
    }
    let target = Target::new(backup, time.map(|time| u64::try_from(time.as_millisecond()).unwrap_or(0)));
    let found = find::find(&store.open()?, &cluster, &target).await?;
    let folder =
        std::fs::create_dir_all(&dir).and_then(|()| tempfile::tempdir_in(&dir)).map_err(Error::file(&dir))?;
    let layout = Layout {
        shares: (0..shards)
            .map(|index| (folder.path().join(name(index)), even_share(index, shards)))
            .collect(),
        groups: found.moment.groups.clone(),
        patterns: keys,
        dialect: match dialect {
            Server::Redis => Dialect::Redis,
            Server::Valkey => Dialect::Valkey,
        },
        has_digests: false,
    };
    let written = crate::restore::write(&found, layout, folder.path(), show_progress).await;
    if std::io::stderr().is_terminal() {
        eprint!("\r\x1b[K");
    }
    let mut text = format!("{} as of {}\n", found.archive.cluster, shown(found.moment.time_ms));
    for (index, Share { tally, .. }) in (0..shards).zip(written?.shares) {
        let (from, to) = (folder.path().join(name(index)), dir.join(name(index)));
        let synced = std::fs::File::open(&from).and_then(|file| file.sync_all());
        synced.and_then(|()| std::fs::rename(&from, &to)).map_err(Error::file(&to))?;
        text += &format!("{}: slots {}, {} keys\n", to.display(), even_share(index, shards), tally.keys);
    }
    Ok(text)
}

fn show_progress(Progress { done_bytes, total_bytes }: Progress) {
    if std::io::stderr().is_terminal() {
        eprint!("\r{} of {} MB", done_bytes >> 20, total_bytes >> 20);
    }
}

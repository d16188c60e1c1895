//! Drills (restore tests). The latest recovery point is restored into temporary nodes, whose data is then
//! verified by key count and digest.
//!
//! The data is split into small shards, which are loaded one node at a time, in the same way as by the
//! masters of a restored cluster. A drill therefore needs little memory regardless of the cluster's size.

use std::io::BufReader;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_client::TIMEOUT;
use kv_core::backup::orders::{BackupSettings, Drill, Problem, Settings, restore_user};
use kv_core::slot::even_share;
use kv_wire::client::{Client, Options};
use kv_wire::{info_field, request};
use ring::rand::{SystemRandom, generate};
use tokio::process::{Child, Command};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::error::{Error, Result};
use crate::record::own_archive;
use crate::restore::files::{Layout, Share, Tally};
use crate::restore::source::Source;
use crate::restore::{self, find};
use crate::state::State;
use crate::time::{now_ms, shown};

/// Approximate number of snapshot bytes per node.
const SHARD: u64 = 128 << 20;

/// Maximum number of shards. Each needs an open file.
const MOST_SHARDS: u16 = 512;

/// Timeout for a node to load or save its shard.
const PATIENCE: Duration = Duration::from_secs(900);

const POLL: Duration = Duration::from_millis(100);

/// Failure reasons that are recorded up front in case the drill never finishes. An interrupted drill (for
/// example, by a drain) is retried once.
const INTERRUPTED: &str = "DrillInterrupted";
const INTERRUPTED_TWICE: &str = "DrillInterruptedTwice";

/// Runs drills as they become due. Never returns.
pub(crate) async fn keep(state: Arc<State>, settings: BackupSettings) {
    let mut last = loop {
        // Store errors are already reported by the archiver.
        if let Ok(last) = async { own_archive(&state, &settings)?.drill().await }.await {
            break last;
        }
        sleep(20 * POLL).await;
    };
    let mut is_repeated = false;
    if let Some(first) =
        last.take_if(|last| last.problem.as_ref().is_some_and(|one| one.reason == INTERRUPTED))
    {
        last = first.passed_ms.map(|time_ms| Drill { time_ms, problem: None, ..first });
        is_repeated = true;
    }
    loop {
        state.facts().report.drill.clone_from(&last);
        sleep(5 * POLL).await;
        let (due, time_ms) = (state.orders.borrow().drill_due_ms, now_ms());
        let has_backups = state.facts().report.archive.as_ref().is_some_and(|all| all.span.is_some());
        if !has_backups
            || !due.is_some_and(|due| due <= time_ms && last.as_ref().is_none_or(|last| last.time_ms < due))
        {
            continue;
        }
        // Record the attempt first, so that a drill that gets this process killed is not retried forever.
        let (passed_ms, keys) = last.map(|last| (last.passed_ms, last.keys)).unwrap_or_default();
        let reason = if std::mem::take(&mut is_repeated) { INTERRUPTED_TWICE } else { INTERRUPTED };
        let message =
            "kv-backup exited during the drill; if it ran out of memory, raise its memory limit".to_owned();
        let problem = Some(Problem { reason: reason.to_owned(), message });
        record(&state, &settings, &Drill { time_ms, problem, passed_ms, keys }).await;
        let drill = match run(&state, &settings).await {
            Ok(keys) => {
                tracing::info!("the drill passed with {keys} keys");
                Drill { time_ms, problem: None, passed_ms: Some(time_ms), keys }
            }
            Err(error) => {
                tracing::warn!("the drill failed: {error}");
                Drill { time_ms, problem: Some(error.problem()), passed_ms, keys: 0 }
            }
        };
        record(&state, &settings, &drill).await;
        last = Some(drill);
    }
}

async fn record(state: &State, settings: &BackupSettings, drill: &Drill) {
    if let Err(error) = async { own_archive(state, settings)?.put_drill(drill).await }.await {
        tracing::warn!("cannot record the result of the drill: {error}");
    }
}

/// Returns the number of keys.
async fn run(state: &State, settings: &BackupSettings) -> Result<u64> {
    let found = find::latest(own_archive(state, settings)?).await?;
    let (moment, scratch) = (&found.moment, &state.settings.scratch);
    tracing::info!("starting a drill from the recovery point {}", shown(moment.time_ms));
    let folder = tempfile::tempdir_in(scratch).map_err(Error::file(scratch))?;
    let bytes: u64 = moment.cuts.iter().map(|cut| cut.snapshot.bytes).fold(0, u64::saturating_add);
    let count = u16::try_from(bytes.div_ceil(SHARD)).unwrap_or(MOST_SHARDS).clamp(1, MOST_SHARDS);
    let shares: Vec<_> = (0..count)
        .map(|index| (folder.path().join(format!("{index}.rdb")), even_share(index, count)))
        .collect();
    let files = shares.iter().map(|(path, _)| (path.clone(), "d".repeat(40))).collect();
    let layout = Layout { shares, groups: moment.groups.clone(), has_digests: true, ..Layout::default() };
    let written = restore::write(&found, layout, folder.path(), |_| {}).await?;

    let random =
        generate::<[u8; 32]>(&SystemRandom::new()).map_err(|_| failed("cannot generate random numbers"))?;
    let password: String = random.expose().iter().map(|byte| format!("{byte:02x}")).collect();
    let own = Arc::new(State::new(Settings::default()));
    own.source.send_replace(Some(Arc::new(Source { password: password.clone(), files, _folder: folder })));
    let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(failed)?;
    let source_port = listener.local_addr().map_err(failed)?.port();
    let databases = moment.cuts.iter().map(|cut| cut.snapshot.databases).max().unwrap_or(1);
    let compare = async {
        for (shard, Share { tally: expected, .. }) in (0..).zip(&written.shares) {
            let user = restore_user(shard);
            let config = format!(
                "bind 127.0.0.1\ndatabases {databases}\nsave \"\"\nrdbcompression no\nrequirepass {password}\n\
                 replicaof 127.0.0.1 {source_port}\nmasteruser {user}\nmasterauth {password}\n"
            );
            let held = load(&state.settings, &config, &password).await?;
            if held != *expected {
                let (held, expected) = (held.keys, expected.keys);
                return Err(Error::Differs(format!(
                    "digest mismatch: a node that was sent {expected} keys loaded {held}"
                )));
            }
        }
        Ok(written.keys())
    };
    tokio::select! {
        outcome = compare => outcome,
        () = crate::port::serve(listener, own) => Err(failed("its replication source stopped")),
    }
}

fn failed(why: impl ToString) -> Error {
    Error::Node { node: "the drill's temporary node".to_owned(), why: why.to_string() }
}

/// Starts a node, waits until it has loaded its shard, and returns the count and digest of its keys. The node is a
/// replica, so it keeps expired keys.
async fn load(settings: &Settings, config: &str, password: &str) -> Result<Tally> {
    let folder = tempfile::tempdir_in(&settings.scratch).map_err(Error::file(&settings.scratch))?;
    let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .and_then(|free| free.local_addr())
        .map_err(failed)?
        .port();
    let mut node = start(&settings.node_program, folder.path(), &format!("{config}port {port}\n"))?;
    let began = Instant::now();
    let client = loop {
        if let Some(client) = loaded(port, password).await {
            break client;
        }
        let ended = node.try_wait().map_err(failed)?;
        if ended.is_some() || began.elapsed() > PATIENCE {
            let log = std::fs::read_to_string(folder.path().join("log")).unwrap_or_default();
            let how = ended.map_or_else(
                || "timed out loading its shard".to_owned(),
                |how| format!("the process exited ({how})"),
            );
            return Err(failed(format!("{how}: {}", log.lines().last().unwrap_or_default())));
        }
        sleep(POLL).await;
    };
    client.call(&request(&[b"SAVE"]), PATIENCE).await.map_err(failed)?;
    node.kill().await.map_err(failed)?;
    let path = folder.path().join("dump.rdb");
    spawn_blocking(move || tally(&path)).await?
}

fn start(program: &Path, folder: &Path, config: &str) -> Result<Child> {
    let (file, log) = (folder.join("node.conf"), folder.join("log"));
    std::fs::write(&file, config).map_err(Error::file(&file))?;
    let output = std::fs::File::create(&log).map_err(Error::file(&log))?;
    // A bare name is looked up in PATH.
    let program = if program.is_file() {
        std::path::absolute(program).map_err(Error::file(program))?
    } else {
        program.to_owned()
    };
    let mut command = Command::new("/proc/self/exe");
    command
        .arg("child")
        .arg(program)
        .arg("node.conf")
        .current_dir(folder)
        .kill_on_drop(true)
        .stdin(Stdio::null());
    command.stderr(output.try_clone().map_err(Error::file(&log))?).stdout(output).spawn().map_err(failed)
}

/// Returns a connection to the node if it has finished loading its shard.
async fn loaded(port: u16, password: &str) -> Option<Client> {
    let options = Options { tls: None, timeout: TIMEOUT, most_bytes: 1 << 20 };
    let client = Client::connect((Ipv4Addr::LOCALHOST, port), options).await.ok()?;
    client.log_in("default", password.as_bytes(), TIMEOUT).await.ok()?;
    let info = client.call(&request(&[b"INFO", b"replication"]), TIMEOUT).await.ok()?;
    (info_field(info.value().text(), "master_link_status") == Some("up")).then_some(client)
}

fn tally(path: &Path) -> Result<Tally> {
    let (file, mut tally) = (std::fs::File::open(path).map_err(Error::file(path))?, Tally::default());
    let read = kv_data::rdb::read_keys(BufReader::new(file), |item| {
        tally.add(item.db, &item.entry());
        Ok(())
    });
    read.map(|_| tally).map_err(failed)
}

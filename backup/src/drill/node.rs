//! The temporary node of a drill. It loads a file by replication, as the masters of a restored cluster do.

use std::io::BufReader;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_archive::{Settings, restore_user};
use kv_client::TIMEOUT;
use kv_data::command::digest::of_entry;
use kv_data::keyspace::ResidentEntry;
use kv_wire::client::{Client, Options};
use kv_wire::{info_field, request};
use ring::digest::{Context, SHA256};
use ring::rand::{SystemRandom, generate};
use tokio::process::{Child, Command};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::error::{Error, Result};
use crate::restore::source::{Content, Source};
use crate::state::State;

/// Timeout for a node to load or save its data.
const LOAD_TIMEOUT: Duration = Duration::from_secs(900);

const POLL: Duration = Duration::from_millis(20);

/// The count and order-independent digest of a set of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    pub keys: u64,
    digest: [u8; 32],
}

impl Tally {
    pub(super) fn add(&mut self, db: u64, entry: &ResidentEntry<'_>) {
        let mut context = Context::new(&SHA256);
        let value = of_entry(entry).to_string();
        [&db.to_le_bytes()[..], &entry.expire_at.to_le_bytes(), value.as_bytes(), entry.key]
            .iter()
            .for_each(|part| context.update(part));
        self.digest.iter_mut().zip(context.finish().as_ref()).for_each(|(byte, other)| *byte ^= other);
        self.keys += 1;
    }
}

/// Sends an RDB file to a new node, and returns the count and digest of the keys that the node has loaded.
pub(super) async fn replicate(settings: &Settings, file: &Path, databases: usize) -> Result<Tally> {
    let random =
        generate::<[u8; 32]>(&SystemRandom::new()).map_err(|_| failed("cannot generate random numbers"))?;
    let password: String = random.expose().iter().map(|byte| format!("{byte:02x}")).collect();
    let (replids, content) = (vec!["d".repeat(40)], Content::File(file.to_owned()));
    let state = Arc::new(State::new(Settings::default()));
    state.source.send_replace(Some(Arc::new(Source { password: password.clone(), replids, content })));
    let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(failed)?;
    let (source_port, user) = (listener.local_addr().map_err(failed)?.port(), restore_user(0));
    let config = format!(
        "bind 127.0.0.1\ndatabases {databases}\nsave \"\"\nrdbcompression no\nrequirepass {password}\n\
         replicaof 127.0.0.1 {source_port}\nmasteruser {user}\nmasterauth {password}\n"
    );
    tokio::select! {
        outcome = load(settings, &config, &password) => outcome,
        () = crate::port::serve(listener, state) => Err(failed("its replication source stopped")),
    }
}

fn failed(why: impl ToString) -> Error {
    Error::Node { node: "the drill's temporary node".to_owned(), why: why.to_string() }
}

/// Starts a node, waits until it has loaded its data, and returns the count and digest of its keys. The node is a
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
        if ended.is_some() || began.elapsed() > LOAD_TIMEOUT {
            let log = std::fs::read_to_string(folder.path().join("log")).unwrap_or_default();
            let how = ended.map_or_else(
                || "timed out loading its data".to_owned(),
                |how| format!("the process exited ({how})"),
            );
            return Err(failed(format!("{how}: {}", log.lines().last().unwrap_or_default())));
        }
        sleep(POLL).await;
    };
    client.call(&request(&[b"SAVE"]), LOAD_TIMEOUT).await.map_err(failed)?;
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

/// Returns a connection to the node if it has finished loading its data.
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

//! The `dashboard` command, which serves a web UI on 127.0.0.1. It runs with the permissions of the user who
//! started it.
//!
//! A [`Backend`] keeps the state of all clusters (the `board`) up to date. `events` streams that state to
//! each open page, along with the results of the queries (`questions`) that `nodes` runs for the current
//! view. `change` previews and applies user actions. `guard` decides which requests `http` serves. The static
//! assets (`files`) are in `crates/kv-cli/dashboard`.

use std::net::Ipv4Addr;
use std::process::{ExitCode, Stdio};
use std::rc::Rc;

use serde::Serialize;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{LocalSet, spawn_blocking};

use super::backup::Archive;
use super::client::Who;
use super::reach::Reach;
use super::{Failure, note, os, print};

mod board;
mod change;
mod clients;
mod events;
mod files;
mod guard;
mod http;
mod keys;
mod lookup;
mod nodes;
mod proxy;
mod questions;
mod sampling;
mod scan;
mod slowlog;

pub(super) use board::{Board, Process, Seen};
pub(super) use change::Change;
use guard::Guard;

/// The arguments of `dashboard`.
#[derive(Debug, clap::Args)]
#[group(skip)] // Otherwise clap would give the argument group the same name as the enclosing subcommand.
pub(super) struct Dashboard {
    /// Port to listen on at 127.0.0.1. Default: any free port.
    #[arg(long)]
    port: Option<u16>,
    /// Print the URL without opening a browser.
    #[arg(long)]
    no_browser: bool,
    #[command(flatten)]
    who: Who,
}

/// Access to clusters, either on Kubernetes or in local directories.
pub(super) trait Backend: 'static {
    /// Describes the backend in the page header.
    fn title(&self) -> String;

    /// Keeps the dashboard's cluster state up to date. Never returns.
    async fn watch(&self, board: watch::Sender<Board>);

    /// Returns the operations on a cluster that the user is not permitted to perform.
    async fn denials(&self, seen: &Seen) -> Denials;

    /// Returns a handle to the cluster's Secrets, nodes and proxies.
    fn reach(&self, seen: &Seen) -> Result<impl Reach, Failure>;

    /// Returns a handle to the cluster's `kv-backup`.
    async fn archive(&self, seen: &Seen) -> Result<impl Archive, Failure>;

    /// Returns the command line that is equivalent to a change.
    fn command(&self, seen: &Seen, change: &Change) -> String;

    /// Fails if the change to the KvCluster would be rejected.
    async fn check(&self, seen: &Seen, change: &Change) -> Result<(), Failure>;

    /// Applies a change to the KvCluster.
    async fn apply(&self, seen: &Seen, change: &Change) -> Result<(), Failure>;
}

/// The missing permission, if any, for each kind of operation.
#[derive(Debug, Default, Serialize)]
pub(super) struct Denials {
    pub change: Option<String>,
    pub backup: Option<String>,
    /// Connecting to nodes, proxies and `kv-backup`.
    pub nodes: Option<String>,
}

/// State shared by all requests.
struct App<B> {
    backend: B,
    board: watch::Receiver<Board>,
    guard: Guard,
    who: Who,
}

impl Dashboard {
    /// Prints the URL and serves the page until the process is terminated. `first` is the ID of the cluster
    /// to show initially.
    pub(super) async fn run(
        self,
        backend: impl Backend + Send,
        first: Option<String>,
    ) -> Result<ExitCode, Failure> {
        let requested = self.port.unwrap_or(0);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, requested)).await.map_err(|error| {
            format!("cannot listen on 127.0.0.1:{requested}: {error}; choose another --port")
        })?;
        let origin = format!("http://{}", listener.local_addr()?);
        let guard = Guard::new(first.map_or_else(String::new, |id| format!("#/{id}")))?;
        print(&format!("{origin}{}", guard.page()))?;
        note("Anyone with this URL can act with your permissions. Press Ctrl-C to stop the dashboard.");
        if !self.no_browser {
            tokio::spawn(open_browser(format!("{origin}{}", guard.entrance())));
        }
        // `Reach` futures are not necessarily `Send`, so all requests run on one thread.
        let runtime = Handle::current();
        let serve = move || {
            let (sender, board) = watch::channel(Board::default());
            let app = Rc::new(App { backend, board, guard, who: self.who });
            let work =
                async { tokio::join!(app.backend.watch(sender), http::serve(listener, Rc::clone(&app))) };
            runtime.block_on(LocalSet::new().run_until(work));
        };
        spawn_blocking(serve).await?;
        Ok(ExitCode::SUCCESS)
    }
}

async fn open_browser(url: String) {
    let browser = std::env::var("BROWSER").ok().filter(|it| !it.is_empty());
    let (program, args) = browser.as_deref().map_or(os::OPEN_URL, |browser| (browser, &[]));
    let mut command = tokio::process::Command::new(program);
    command.args(args).arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    if !os::detach(&mut command).status().await.is_ok_and(|status| status.success()) {
        note(&format!("note: {program} could not open a browser; open the URL manually"));
    }
}

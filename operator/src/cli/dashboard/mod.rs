//! `dashboard`: serves a page about clusters on 127.0.0.1. It acts with the rights of whoever started it.
//!
//! A [`Backend`] keeps the `board` of clusters up to date. `events` sends that to an open page, with the answers of the `nodes` to the
//! `questions` that its view needs. `change` previews and applies what the user asks for. `guard` decides which requests `http` serves.
//! The page's `files` are in `operator/dashboard`.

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
use super::{Failure, note, print};

mod board;
mod change;
mod events;
mod files;
mod guard;
mod http;
mod nodes;
mod questions;
mod scan;

pub(super) use board::{Board, Process, Seen};
pub(super) use change::Change;
use guard::Guard;

/// The arguments of `dashboard`.
#[derive(Debug, clap::Args)]
#[group(skip)] // clap would name the group as the subcommand that these are part of.
pub(super) struct Dashboard {
    /// Port on 127.0.0.1. Default: a free one.
    #[arg(long)]
    port: Option<u16>,
    /// Only print the URL.
    #[arg(long)]
    no_browser: bool,
    #[command(flatten)]
    who: Who,
}

/// Where the clusters are: on Kubernetes, or in folders of this machine.
pub(super) trait Backend: 'static {
    /// Where that is, for the head of the page.
    fn title(&self) -> String;

    /// Keeps the board up to date, for ever.
    async fn watch(&self, board: watch::Sender<Board>);

    /// What the user may not do with a cluster.
    async fn denials(&self, seen: &Seen) -> Denials;

    /// The way to its Secrets, nodes and proxies.
    fn reach(&self, seen: &Seen) -> Result<impl Reach, Failure>;

    /// The way to its `kv-backup`.
    async fn archive(&self, seen: &Seen) -> Result<impl Archive, Failure>;

    /// The command that does the same as a change.
    fn command(&self, seen: &Seen, change: &Change) -> String;

    /// Fails if a change of the KvCluster would be refused.
    async fn check(&self, seen: &Seen, change: &Change) -> Result<(), Failure>;

    /// Changes the KvCluster.
    async fn apply(&self, seen: &Seen, change: &Change) -> Result<(), Failure>;
}

/// For each thing that the user may not do, the right that is missing.
#[derive(Debug, Default, Serialize)]
pub(super) struct Denials {
    pub change: Option<String>,
    pub backup: Option<String>,
    /// To connect to nodes, proxies and `kv-backup`.
    pub nodes: Option<String>,
}

/// What all requests share.
struct App<B> {
    backend: B,
    board: watch::Receiver<Board>,
    guard: Guard,
    who: Who,
}

impl Dashboard {
    /// Prints the URL, and serves the page until the program is ended. `first` is the id of the cluster that it opens with.
    pub(super) async fn run(
        self,
        backend: impl Backend + Send,
        first: Option<String>,
    ) -> Result<ExitCode, Failure> {
        let asked = self.port.unwrap_or(0);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, asked))
            .await
            .map_err(|error| format!("cannot listen on 127.0.0.1:{asked}: {error}; choose another --port"))?;
        let origin = format!("http://{}", listener.local_addr()?);
        let guard = Guard::new(first.map_or_else(String::new, |id| format!("#/{id}")))?;
        print(&format!("{origin}{}", guard.page()))?;
        note("Whoever has this URL acts with your rights. Ctrl-C ends the dashboard.");
        if !self.no_browser {
            tokio::spawn(open_browser(format!("{origin}{}", guard.entrance())));
        }
        // The futures of `Reach` need not be `Send`, so all requests share one thread.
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
    let usual = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let program =
        std::env::var("BROWSER").ok().filter(|it| !it.is_empty()).unwrap_or_else(|| usual.to_owned());
    let mut command = tokio::process::Command::new(&program);
    // In a group of its own, the browser outlives Ctrl-C.
    command.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    if !command.status().await.is_ok_and(|status| status.success()) {
        note(&format!("note: {program} has opened no browser; open the URL yourself"));
    }
}

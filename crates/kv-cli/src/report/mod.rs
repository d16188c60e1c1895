//! The `report` command, which writes an archive for a bug report, without passwords, keys or values.
//! Anything that cannot be read is listed in the report instead of failing the command.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use flate2::Compression;
use flate2::write::GzEncoder;
use futures::{StreamExt, stream};
use jiff::Timestamp;
use kv_api::KvCluster;
use serde_json::Value;
use tokio::time::timeout;

use super::client::{ANSWER_WITHIN, Link, Login, Who};
use super::logs::{AT_ONCE, Backlog};
use super::overview::{NodeColumns, Watched, overview};
use super::reach::{Line, Log, Node, Reach, Subject, Window};
use super::{Failure, note, os, print};

mod nodes;
mod redact;

use nodes::QUESTIONS;
use redact::{HIDDEN, Redactor};

/// Maximum number of lines included from each log.
const LINES: usize = 10_000;

/// Version strings, in the log and in `INFO`, of node releases that do not tag log lines written by scripts.
const UNMARKED: [&str; 2] = ["kv-node version=0.1.", "kv_version:0.1."];

/// The arguments of `report`.
#[derive(Debug, clap::Args)]
#[group(skip)] // Otherwise clap would give the argument group the same name as the enclosing subcommand.
pub(super) struct Report {
    /// Output file, which must not exist yet, or - for standard output. Default: NAME-report-TIME.tar.gz.
    #[arg(short, long, visible_short_alias = 'o', visible_alias = "output")]
    file: Option<PathBuf>,
    #[command(flatten)]
    who: Who,
}

/// The archive that is being written.
struct Archive {
    files: tar::Builder<GzEncoder<Box<dyn Write + Send>>>,
    /// The archive's top-level directory.
    folder: String,
    time: Timestamp,
    /// What could not be read, and why.
    missing: Vec<String>,
}

impl Report {
    /// Writes the archive, and prints its name.
    pub(super) async fn run(&self, reach: &impl Reach) -> Result<ExitCode, Failure> {
        let manifest = match reach.manifest().await {
            Err(why) if reach.logs().await.unwrap_or_default().is_empty() => return Err(why),
            manifest => manifest,
        };
        let time = Timestamp::now();
        let folder = format!("{}-report-{}", reach.name(), time.strftime("%Y%m%dT%H%M%SZ"));
        let path = self.file.clone().unwrap_or_else(|| format!("{folder}.tar.gz").into());
        let path = Some(path).filter(|path| path.as_os_str() != "-");
        let out: Box<dyn Write + Send> = match &path {
            None if io::IsTerminal::is_terminal(&io::stdout()) => {
                return Err(
                    "refusing to write an archive to a terminal; redirect the output or specify a file"
                        .into(),
                );
            }
            None => Box::new(io::stdout()),
            Some(path) => {
                let file = os::create_file(path);
                Box::new(file.map_err(|error| format!("cannot create {}: {error}", path.display()))?)
            }
        };
        let files = tar::Builder::new(GzEncoder::new(out, Compression::fast()));
        let archive = Archive { files, folder, time, missing: Vec::new() };
        let missing = archive.fill(reach, manifest, &self.who).await.map_err(|error| {
            // Remove the partial archive so that it is not mistaken for a complete one.
            path.iter().for_each(|path| drop(std::fs::remove_file(path)));
            format!("cannot write the archive: {error}")
        })?;
        missing.iter().for_each(|missing| note(&format!("note: the report is missing {missing}")));
        path.iter().try_for_each(|path| print(&path.display().to_string()))?;
        Ok(ExitCode::SUCCESS)
    }
}

impl Archive {
    /// Writes all report files, and returns the items that could not be collected.
    async fn fill(
        mut self,
        reach: &impl Reach,
        manifest: Result<Value, Failure>,
        who: &Who,
    ) -> io::Result<Vec<String>> {
        let mut redactor = redactor(reach, manifest.as_ref().unwrap_or(&Value::Null)).await;
        let manifest = manifest.map(|manifest| redactor.manifest(manifest));
        if let Some(manifest) = self.got("the KvCluster", manifest) {
            self.add_yaml("kvcluster.yaml", &manifest)?;
            let cluster = serde_json::from_value::<KvCluster>(manifest).map_err(Failure::from);
            if let Some(cluster) = self.got("the status table", cluster) {
                let caveats = reach.caveats().await.into_iter().map(|caveat| format!("Warning: {caveat}"));
                let table = overview(&cluster, &NodeColumns::default(), true, Watched::Yes, self.time);
                self.add("status.txt", &caveats.chain(table).map(|line| line + "\n").collect::<String>())?;
            }
        }
        for (kind, objects) in reach.objects().await {
            if let Some(objects) = self.got(&format!("the {kind}"), objects) {
                self.add_yaml(&format!("{kind}.yaml"), &redactor.objects(objects))?;
            }
        }
        let unmarked = self.add_nodes(reach, who, &redactor).await?;
        self.add_logs(reach, &unmarked, &redactor).await?;
        let missing: Vec<_> =
            self.missing.iter().map(|text| redactor.text(text.lines().next().unwrap_or_default())).collect();
        self.add("README.txt", &readme(reach.name(), self.time, &missing))?;
        self.files.into_inner()?.finish()?.flush()?;
        Ok(missing)
    }

    fn got<T>(&mut self, what: &str, outcome: Result<T, Failure>) -> Option<T> {
        outcome.map_err(|why| self.missing.push(format!("{what}: {why}"))).ok()
    }

    fn add(&mut self, name: &str, text: &str) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(self.time.as_second().unsigned_abs());
        self.files.append_data(&mut header, format!("{}/{name}", self.folder), text.as_bytes())
    }

    fn add_yaml(&mut self, name: &str, value: &Value) -> io::Result<()> {
        self.add(name, &serde_saphyr::to_string(value).map_err(io::Error::other)?)
    }

    /// Adds diagnostics from each node. Returns the nodes that do not tag log lines written by scripts.
    async fn add_nodes(
        &mut self,
        reach: &impl Reach,
        who: &Who,
        redactor: &Redactor,
    ) -> io::Result<BTreeSet<String>> {
        let mut unmarked = BTreeSet::new();
        let found = async {
            let cluster = reach
                .cluster()
                .await
                .map_err(|_| "cannot authenticate because the KvCluster cannot be read")?;
            let nodes =
                Some(reach.nodes().await?).filter(|nodes| !nodes.is_empty()).ok_or("no nodes are running")?;
            Ok::<_, Failure>((
                nodes,
                who.login(reach, &cluster).await?,
                cluster.status.unwrap_or_default().shards,
            ))
        };
        let Some((nodes, login, shards)) = self.got("node diagnostics", found.await) else {
            return Ok(unmarked);
        };
        for known in shards.iter().flat_map(|shard| &shard.nodes) {
            if !nodes.iter().any(|node| node.name == known.name) {
                self.missing.push(format!("diagnostics from {}: it is not running", known.name));
            }
        }
        let login = &login;
        let queries =
            nodes.iter().map(|node| async move { (node, query(reach, node, login, redactor).await) });
        let mut queries = stream::iter(queries).buffered(AT_ONCE);
        while let Some((Node { name, .. }, answers)) = queries.next().await {
            for (file, answer) in self.got(&format!("diagnostics from {name}"), answers).unwrap_or_default() {
                if let Some(text) = self.got(&format!("{file} from {name}"), answer) {
                    unmarked.extend(UNMARKED.iter().any(|mark| text.contains(mark)).then(|| name.clone()));
                    self.add(&format!("nodes/{name}/{file}"), &text)?;
                }
            }
        }
        Ok(unmarked)
    }

    async fn add_logs(
        &mut self,
        reach: &impl Reach,
        unmarked: &BTreeSet<String>,
        redactor: &Redactor,
    ) -> io::Result<()> {
        let mut logs = self.got("the logs", reach.logs().await).unwrap_or_default();
        logs.extend(self.got("the operator logs", reach.operator_logs().await).unwrap_or_default());
        let earlier = logs.iter().filter(|log| log.has_previous).map(|log| (log, true));
        let all = logs.iter().map(|log| (log, false)).chain(earlier);
        let read = all.map(|(log, previous)| async move {
            let file = format!("logs/{}{}.log", log.name, if previous { ".previous" } else { "" });
            (file, log_text(reach, log, previous, unmarked.contains(&log.name), redactor).await)
        });
        let mut read = stream::iter(read).buffered(AT_ONCE);
        while let Some((file, text)) = read.next().await {
            if let Some(text) = self.got(&file, text) {
                self.add(&file, &text)?;
            }
        }
        Ok(())
    }
}

/// Builds a redactor for the passwords in all readable Secrets that the cluster uses.
async fn redactor(reach: &impl Reach, manifest: &Value) -> Redactor {
    let text = |value: &Value, path: &str| value.pointer(path).and_then(Value::as_str).map(str::to_owned);
    let items = |value: &Value, path: &str| {
        value.pointer(path).and_then(Value::as_array).cloned().unwrap_or_default()
    };
    let of_users = items(manifest, "/spec/users").into_iter().flat_map(|user| items(&user, "/passwordsFrom"));
    let of_spec =
        ["/spec/auth", "/spec/source"].into_iter().filter_map(|path| manifest.pointer(path).cloned());
    let named = of_spec
        .chain(of_users)
        .filter_map(|at| Some((text(&at, "/secretRef/name")?, text(&at, "/secretRef/key"))));
    let places: BTreeSet<_> = named.chain(reach.generated_secret().map(|name| (name, None))).collect();
    let mut redactor = Redactor::default();
    for (name, key) in places {
        let values = reach.secret(&name).await.ok().flatten().unwrap_or_default();
        values
            .get(key.as_deref().unwrap_or("password"))
            .into_iter()
            .for_each(|value| redactor.add_password(value));
    }
    let stores = ["/spec/backup", "/spec/restore"].into_iter().filter_map(|path| manifest.pointer(path));
    let of_store = |at: &Value| {
        ["/store/credentials/secretRef/name", "/encryption/secretRef/name"].map(|path| text(at, path))
    };
    let names: BTreeSet<_> = stores.flat_map(of_store).flatten().collect();
    for name in names {
        let values = reach.secret(&name).await.ok().flatten().unwrap_or_default();
        values.values().for_each(|value| redactor.add_password(value));
    }
    reach.own_passwords().await.iter().for_each(|value| redactor.add_password(value));
    redactor
}

/// Collects a node's diagnostics, each paired with its file name.
async fn query(
    reach: &impl Reach,
    node: &Node,
    login: &Login,
    redactor: &Redactor,
) -> Result<Vec<(&'static str, Result<String, Failure>)>, Failure> {
    let mut link = Link::open(reach, node, login, &[]).await?;
    let mut answers = Vec::new();
    for (words, file, text) in QUESTIONS {
        let Ok(Ok(reply)) = timeout(ANSWER_WITHIN, link.query(words)).await else {
            answers.push((file, Err("the node stopped responding".into())));
            break;
        };
        answers.push((
            file,
            reply.error().map_or_else(|| Ok(redactor.text(&text(&reply, redactor))), |why| Err(why.into())),
        ));
    }
    Ok(answers)
}

/// Returns the redacted tail of a log. Operator lines about other clusters are omitted.
async fn log_text(
    reach: &impl Reach,
    log: &Log,
    previous: bool,
    mut is_unmarked: bool,
    redactor: &Redactor,
) -> Result<String, Failure> {
    let keep = |line: Line| {
        is_unmarked |= UNMARKED.iter().any(|mark| line.text.contains(mark));
        if !log.is_operator {
            return Some(line);
        }
        let (subject, text) = reach.operator_line(&line.text);
        (subject != Subject::OtherCluster).then_some(Line { text, ..line })
    };
    let backlog = Backlog::read(reach, log, (Window { previous, ..Window::default() }, LINES), keep).await?;
    if is_unmarked && !log.is_operator {
        return Err(
            "release 0.1 does not mark script output, so this log may contain user data; view it with \
             `logs`"
                .into(),
        );
    }
    let cut = (backlog.dropped > 0).then(|| format!("({} earlier lines omitted)", backlog.dropped));
    let lines = cut.into_iter().chain(backlog.lines.iter().map(|line| redactor.line(&line.text)));
    Ok(lines.map(|line| line + "\n").collect())
}

fn readme(cluster: &str, time: Timestamp, missing: &[String]) -> String {
    let missing: Vec<_> = missing.iter().map(|text| format!("- {text}\n")).collect();
    format!(
        "Report on the KvCluster {cluster}, generated at {time:.0} by kvcluster {}.\n\n{HIDDEN} replaces \
         passwords, keys, values, and text that may contain them. Secrets, data and sidecar logs are not \
         included.\nNames, labels, addresses, images and the prefixes in spec.keyGroups are not \
         hidden.\n\n{}\n{}",
        kv_types::VERSION,
        if missing.is_empty() { "Nothing is missing." } else { "What could not be read:" },
        missing.concat()
    )
}

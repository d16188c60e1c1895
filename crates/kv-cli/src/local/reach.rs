//! The nodes, logs and files of a local cluster, for `cli`, `logs` and `report`.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek, SeekFrom};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use futures::{StreamExt, stream};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use kv_api::KvCluster;
use kv_engine::provider::SecretValues;
use kv_local::layout::{Layout, LayoutError};
use kv_local::ports::DEFAULT_BASE;
use kv_local::{admit, backup, proxy, secrets};
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::backup::LocalArchive;
use super::processes::{ProcessRow, processes, proxy_process};
use super::status::observe_cluster;
use crate::Failure;
use crate::backup::Archive;
use crate::gameday::Stream;
use crate::reach::{Line, Lines, Log, Mark, Node, Reach, Subject, Window};

/// Name under which the `up` log is listed.
const UP: &str = "up";

/// A handle to a local cluster.
pub(super) struct Folder {
    layout: Layout,
    name: String,
    uid: String,
}

impl Folder {
    /// Fails if the directory contains no cluster. If the KvCluster file is corrupt, the cluster name is
    /// derived from the node names.
    pub(super) fn of(layout: Layout) -> Result<Self, Failure> {
        let (name, uid) = match admit::load_cluster(&layout) {
            Ok(Some((cluster, _))) => (cluster.metadata.name, cluster.metadata.uid),
            Ok(None) => return Err(LayoutError::NoCluster(layout.dir().to_owned()).into()),
            Err(error) => {
                let node = layout.node_names()?.pop().ok_or(error)?;
                (node.rsplitn(3, '-').last().map(str::to_owned), None)
            }
        };
        Ok(Self { layout, name: name.unwrap_or_default(), uid: uid.unwrap_or_default() })
    }

    fn base_port(&self) -> Result<u16, Failure> {
        let stored = self.layout.load_settings()?.map(|settings| settings.base_port);
        Ok(stored.filter(|port| *port != 0).unwrap_or(DEFAULT_BASE))
    }

    fn processes(&self) -> Result<Vec<ProcessRow>, Failure> {
        Ok(processes(&self.layout, &self.uid, self.base_port()?, self.layout.node_names()?))
    }

    fn path(&self, log: &Log) -> PathBuf {
        match &log.name {
            _ if log.is_operator => self.layout.up_log(),
            name if *name == proxy::name(&self.name) => self.layout.proxy_log(),
            name if *name == backup::name(&self.name) => backup::log(&self.layout),
            node => self.layout.log(node),
        }
    }
}

fn log(name: String, is_operator: bool) -> Log {
    Log { name, container: None, is_operator, has_previous: false }
}

impl Reach for Folder {
    const RECHECK_INTERVAL: Duration = Duration::ZERO;

    fn name(&self) -> &str {
        &self.name
    }

    fn generated_secret(&self) -> Option<String> {
        None
    }

    async fn cluster(&self) -> Result<KvCluster, Failure> {
        let (mut cluster, _) = admit::load_cluster(&self.layout)?
            .ok_or_else(|| LayoutError::NoCluster(self.layout.dir().to_owned()))?;
        cluster.status = self.layout.load_status().ok().flatten().map(|file| file.status);
        Ok(cluster)
    }

    async fn caveats(&self) -> Vec<String> {
        let is_unattended = self.layout.lock_holder().is_none();
        Vec::from_iter(
            is_unattended.then(|| {
                "`kv-operator local up` is not running, so the cluster is not being managed".to_owned()
            }),
        )
    }

    async fn manifest(&self) -> Result<Value, Failure> {
        if let Ok((cluster, _)) = observe_cluster(&self.layout).await {
            return Ok(serde_json::to_value(cluster)?);
        }
        // Discard the parser's error, because it would quote the file's contents.
        let path = self.layout.cluster();
        let manifest = serde_saphyr::from_str(&std::fs::read_to_string(&path)?).ok().filter(Value::is_object);
        Ok(manifest.ok_or_else(|| format!("{} is corrupt", path.display()))?)
    }

    async fn objects(&self) -> Vec<(&'static str, Result<Value, Failure>)> {
        let settings = self.layout.load_settings().map(|settings| json!(settings));
        let processes =
            self.processes().map(|nodes| json!({ "up": self.layout.lock_holder(), "nodes": nodes }));
        let mut objects = vec![("settings", settings.map_err(Failure::from)), ("processes", processes)];
        if let Ok(archive) = LocalArchive::of(&self.layout) {
            objects.push(("backups", archive.report().await.map(|report| json!(report))));
        }
        objects
    }

    async fn secret(&self, name: &str) -> Result<Option<SecretValues>, Failure> {
        Ok(secrets::values(&self.layout, name)?)
    }

    async fn own_passwords(&self) -> Vec<Vec<u8>> {
        let passwords = [self.layout.load_control_password().ok(), proxy::password(&self.layout).ok()];
        passwords.into_iter().flatten().flatten().map(String::into_bytes).collect()
    }

    async fn proxy_password(&self) -> Option<Vec<u8>> {
        proxy::password(&self.layout).ok()?.map(String::into_bytes)
    }

    async fn nodes(&self) -> Result<Vec<Node>, Failure> {
        let shards =
            self.layout.load_status().ok().flatten().map(|file| file.status.shards).unwrap_or_default();
        let running = self.processes()?.into_iter().filter(|row| row.pid.is_some());
        let mut nodes: Vec<_> =
            running.map(|row| Node { name: row.node, ips: Vec::new(), port: row.port }).collect();
        nodes.sort_by_key(|node| !shards.iter().any(|shard| shard.master.as_ref() == Some(&node.name)));
        Ok(nodes)
    }

    async fn proxy(&self) -> Result<Option<Node>, Failure> {
        let process = proxy_process(&self.layout, self.base_port()?);
        Ok(process.map(|row| Node { name: proxy::name(&self.name), ips: Vec::new(), port: row.port }))
    }

    async fn open(&self, node: &Node) -> io::Result<Stream> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, node.port)).await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }

    async fn logs(&self) -> Result<Vec<Log>, Failure> {
        let mut names = self.layout.node_names()?;
        names.extend(self.layout.proxy_log().exists().then(|| proxy::name(&self.name)));
        names.extend(backup::log(&self.layout).exists().then(|| backup::name(&self.name)));
        Ok(names.into_iter().map(|name| log(name, false)).collect())
    }

    async fn operator_logs(&self) -> Result<Vec<Log>, Failure> {
        let path = self.layout.up_log();
        if !path.exists() {
            return Err(format!(
                "there is no {}; `up` writes it when it runs in the background",
                path.display()
            )
            .into());
        }
        Ok(vec![log(UP.to_owned(), true)])
    }

    async fn read(&self, log: &Log, window: Window) -> Result<Lines, Failure> {
        let path = self.path(log);
        let mut file =
            File::open(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        // If the log has shrunk, it was truncated, so read it from the start.
        let length = file.metadata()?.len();
        let start = Mark { time: Timestamp::UNIX_EPOCH, offset: 0 };
        let mut mark = window.after.filter(|mark| mark.offset <= length).unwrap_or(start);
        file.seek(SeekFrom::Start(mark.offset))?;
        let mut file = BufReader::new(file);
        let lines = std::iter::from_fn(move || {
            let mut line = Vec::new();
            match file.read_until(b'\n', &mut line) {
                Err(error) => return Some(Err(error)),
                Ok(0) => return None,
                Ok(_) if window.follow && !line.ends_with(b"\n") => return None,
                Ok(length) => mark.offset += length as u64,
            }
            let text = String::from_utf8_lossy(&line).trim_end_matches('\n').to_owned();
            mark.time = time_of(&text).unwrap_or(mark.time);
            Some(Ok(Line { mark, text }))
        });
        Ok(stream::iter(lines).boxed())
    }

    fn operator_line(&self, line: &str) -> (Subject, String) {
        (Subject::ThisCluster, line.to_owned())
    }
}

/// Parses the timestamp of a log line from `up`, the proxy or a node, in any `log-format` and
/// `log-timestamp-format`.
fn time_of(line: &str) -> Option<Timestamp> {
    let stamp =
        match line.split_once("timestamp").filter(|_| line.starts_with("pid=") || line.starts_with('{')) {
            Some((_, rest)) => rest.trim_start_matches(['"', ':', '=']).split('"').next()?,
            None if let Some(Ok(time)) = line.split(' ').next().map(str::parse) => return Some(time),
            None => line.split_once(' ')?.1,
        };
    let words: Vec<_> = stamp.split(' ').take(4).collect();
    let first = words.first()?;
    let in_milliseconds =
        || Timestamp::from_millisecond(first.parse().ok().filter(|_| first.len() >= 13)?).ok();
    let as_redis =
        || Offset::UTC.to_timestamp(DateTime::strptime("%d %b %Y %H:%M:%S%.f", words.join(" ")).ok()?).ok();
    first.parse().ok().or_else(in_milliseconds).or_else(as_redis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_a_line_has_its_time() {
        let lines = [
            "7:M 22 Nov 2026 10:43:28.123 * Ready",
            "7:S 2026-11-22T10:43:28.123Z * Ready",
            "7:M 1795344208123 # Ready",
            "pid=7 role=primary timestamp=\"22 Nov 2026 10:43:28.123\" level=notice message=\"Ready\"",
            "{\"pid\":7,\"role\":\"primary\",\"timestamp\":\"1795344208123\",\"level\":\"notice\",\"message\":\"Ready\"}",
            "2026-11-22T10:43:28.123000Z  INFO Ready",
        ];
        for line in lines {
            assert_eq!(time_of(line), Some("2026-11-22T10:43:28.123Z".parse().unwrap()), "{line}");
        }
        assert_eq!(time_of("Nodes: 127.0.0.1:7000"), None);
    }
}

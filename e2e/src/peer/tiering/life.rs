//! Measures the duration, memory and disk usage of each stage in a tiered node's lifecycle.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::load::{self, Dataset, Target};
use super::shown;
use super::tiered::{FIRST, ONE_NODE, Tiered, WITHIN};
use crate::cluster::{Cluster, Error, POLL, Result, info_number};
use crate::peer::program;
use crate::peer::servers::{Program, Server};
use crate::scenario::Size;

/// Disk usage sampling interval.
const LOOK: Duration = Duration::from_millis(200);

/// Fills the node, and returns the table row for this step.
pub(super) async fn load(ours: &Tiered, data: Dataset) -> Result<String> {
    let (seconds, volume) = write(ours, data, 0..1).await?;
    row(ours, "loading", seconds, &volume).await
}

pub(super) async fn table(ours: &mut Tiered, data: Dataset, loading: String) -> Result<String> {
    let head = "| step | time | highest resident memory, times `maxmemory` | |\n|---|---|---|---|";
    let mut rows = vec![head.to_owned(), loading];
    ours.take_peaks().await?;
    let seconds = snapshot(ours).await?;
    rows.push(row(ours, "`BGSAVE`", seconds, "").await?);
    let (peer, of_peer) = peer_loads(&folder(ours).await?.join("dump.rdb"))?;
    let (seconds, volume) = write(ours, data, 1..4).await?;
    rows.push(row(ours, "all is overwritten three times", seconds, &volume).await?);
    let seconds = restart(ours, data).await?;
    let beside = format!("{:.2} of the {of_peer:.1} s in which {peer} loads the snapshot", seconds / of_peer);
    rows.push(row(ours, "restart after `kill -9`", seconds, &beside).await?);
    for (name, size) in [
        ("full synchronisation: master, replica", Size { nodes: 2, ..ONE_NODE }),
        ("half of the slots move: source, target", Size { shards: 2, ..ONE_NODE }),
    ] {
        ours.resize(ONE_NODE).await?;
        let began = Instant::now();
        ours.resize(size).await?;
        rows.push(row(ours, name, began.elapsed().as_secs_f64(), "").await?);
    }
    Ok(rows.join("\n"))
}

async fn row(ours: &Tiered, step: &str, seconds: f64, remark: &str) -> Result<String> {
    let peaks: Vec<_> = ours.take_peaks().await?.iter().map(|peak| format!("{peak:.2}")).collect();
    Ok(shown(format!("| {step} | {seconds:.1} s | {} | {remark} |", peaks.join(", "))))
}

async fn folder(ours: &Tiered) -> Result<PathBuf> {
    Ok(Path::new(&ours.local.process(FIRST).await?.dir).join("data"))
}

/// Total size of the files under a directory. Tolerates concurrent deletion.
fn bytes_in(folder: &Path) -> u64 {
    let of = |entry: std::fs::DirEntry| {
        entry.metadata().map_or(0, |file| if file.is_dir() { bytes_in(&entry.path()) } else { file.len() })
    };
    std::fs::read_dir(folder).into_iter().flatten().flatten().map(of).sum()
}

/// Writes all keys once per round. Returns the elapsed seconds and a summary of disk usage.
async fn write(ours: &Tiered, data: Dataset, rounds: std::ops::Range<usize>) -> Result<(f64, String)> {
    let (target, folder) = (ours.target().await?, folder(ours).await?);
    let writer =
        std::thread::spawn(move || rounds.map(|round| load::fill(target, data, round)).sum::<Result<f64>>());
    let (mut last, mut peak) = (0.0, 0.0_f64);
    while !writer.is_finished() {
        tokio::time::sleep(LOOK).await;
        last = bytes_in(&folder) as f64 / data.bytes() as f64;
        peak = peak.max(last);
    }
    let seconds = writer.join().map_err(|_| Error::Unexpected("the writer panicked".into()))??;
    let (calm, rest) = (rest(target, &folder).await?, bytes_in(&folder) as f64 / data.bytes() as f64);
    Ok((
        seconds,
        format!(
            "volume, times the data: {peak:.2} at most, {last:.2} at the end, {rest:.2} at rest {calm:.0} s later"
        ),
    ))
}

/// Waits for compaction and rewrites to finish, and returns the elapsed seconds. Also checks disk usage,
/// because a node blocked on I/O looks idle.
async fn rest(target: Target, folder: &Path) -> Result<f64> {
    const UNCHANGED: Duration = Duration::from_secs(3);
    let began = Instant::now();
    loop {
        let (before, seconds) = (bytes_in(folder), began.elapsed().as_secs_f64());
        tokio::time::sleep(UNCHANGED).await;
        if target.calm()? < 1.0 && bytes_in(folder).abs_diff(before) < 1 << 20 {
            return Ok(seconds);
        }
    }
}

async fn snapshot(ours: &Tiered) -> Result<f64> {
    let (began, file) = (Instant::now(), folder(ours).await?.join("dump.rdb"));
    ours.local.run(FIRST, &["BGSAVE", "SCHEDULE"]).await?;
    loop {
        let info = ours.local.info(FIRST).await?;
        if file.exists() && info_number(&info, "rdb_bgsave_in_progress") == Some(0) {
            return Ok(began.elapsed().as_secs_f64());
        }
        if began.elapsed() > WITHIN || info.contains("rdb_last_bgsave_status:err") {
            return Err(Error::Unexpected(format!("the snapshot has failed: {info}")));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns the peer's name and the seconds it takes to load this snapshot, without a memory limit. Deletes
/// the snapshot.
fn peer_loads(snapshot: &Path) -> Result<(String, f64)> {
    let (peer, folder) = (Program::new(program()?)?.everywhere(), tempfile::tempdir()?);
    std::fs::rename(snapshot, folder.path().join("dump.rdb"))?;
    let began = Instant::now();
    let _server = Server::start_with(&peer, &["--dir", &folder.path().to_string_lossy()])?;
    Ok((peer.version, began.elapsed().as_secs_f64()))
}

/// Kills the node, and returns the seconds until a value can be read again.
async fn restart(ours: &mut Tiered, data: Dataset) -> Result<f64> {
    let (Target { pid: old, .. }, began) = (ours.target().await?, Instant::now());
    ours.local.kill(FIRST).await?;
    while !ours.target().await.is_ok_and(|target| target.pid > 1 && target.pid != old) {
        tokio::time::sleep(POLL).await;
    }
    ours.contain().await?;
    let target = ours.target().await?;
    while let Err(error) = load::read_one(target, data) {
        if began.elapsed() > WITHIN {
            return Err(error);
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(began.elapsed().as_secs_f64())
}

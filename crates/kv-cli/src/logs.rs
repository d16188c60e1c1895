//! The `logs` command, which merges node, proxy and operator logs by timestamp.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use futures::stream::{self, SelectAll};
use futures::{FutureExt, StreamExt};
use jiff::{SignedDuration, Timestamp};
use tokio::time::{Instant, timeout, timeout_at};

use super::reach::{Line, Log, Mark, Reach, Subject, Window};
use super::{Failure, note};

/// Maximum total number of lines merged in memory.
const MAX_LINES: usize = 1_000_000;

/// Number of logs read concurrently.
pub(super) const AT_ONCE: usize = 16;

/// Timeout for opening a log and for reading each line. The kubelet on an unreachable Kubernetes node never
/// responds.
const LINE_WITHIN: Duration = Duration::from_secs(15);

/// How long new lines are buffered so that they can be printed in timestamp order.
const GATHER: Duration = Duration::from_millis(200);

/// The arguments of `logs`.
#[derive(Debug, clap::Args)]
#[group(skip)] // Otherwise clap would give the argument group the same name as the enclosing subcommand.
pub(super) struct Logs {
    /// Show only this node or proxy, such as shop-0-1.
    node: Option<String>,
    /// Stream new lines as they are written, including those from restarted or new nodes.
    #[arg(short, long)]
    follow: bool,
    /// Show only this many lines from the end.
    #[arg(long, value_name = "LINES")]
    tail: Option<usize>,
    /// Show only lines newer than this duration, such as 30s, 10m or 2h.
    #[arg(long, value_name = "DURATION", value_parser = age)]
    since: Option<SignedDuration>,
}

fn age(text: &str) -> Result<SignedDuration, &'static str> {
    let age = text.parse::<SignedDuration>().ok().or_else(|| kv_api::duration(text)?.try_into().ok());
    age.filter(|age| age.is_positive()).ok_or("expected a duration such as 30s, 10m or 2h")
}

/// Which logs are shown if no node is specified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    All,
    Operators,
    /// Logs from the previous container instances.
    #[cfg(feature = "kubernetes")]
    Previous,
}

impl Choice {
    fn is_previous(self) -> bool {
        !matches!(self, Self::All | Self::Operators)
    }
}

/// The tail of a log.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    pub lines: VecDeque<Line>,
    /// How many earlier lines were left out.
    pub dropped: usize,
    /// The last line that was read, even if it is not among `lines`.
    pub last: Option<Mark>,
}

impl Backlog {
    /// Reads a whole log, filters it through `keep`, and retains the last `max` lines.
    pub async fn read(
        reach: &impl Reach,
        log: &Log,
        (window, max): (Window, usize),
        mut keep: impl FnMut(Line) -> Option<Line>,
    ) -> Result<Self, Failure> {
        let late = |_| format!("no response within {} s", LINE_WITHIN.as_secs());
        let mut lines = timeout(LINE_WITHIN, reach.read(log, window)).await.map_err(late)??;
        let mut backlog = Self::default();
        while let Some(line) = timeout(LINE_WITHIN, lines.next()).await.map_err(late)?.transpose()? {
            backlog.last = Some(line.mark);
            backlog.lines.extend(keep(line));
            if backlog.lines.len() > max {
                backlog.lines.pop_front();
                backlog.dropped += 1;
            }
        }
        Ok(backlog)
    }
}

/// The logs that are being shown.
struct Reader<'a, R> {
    reach: &'a R,
    node: Option<&'a str>,
    choice: Choice,
    window: Window,
    /// Position of the last line read, keyed by log name.
    marks: BTreeMap<String, Mark>,
    /// Width of the name prefix on each line.
    width: usize,
}

impl Logs {
    /// Prints the logs. The exit code is 1 if a node or proxy log cannot be read.
    pub(super) async fn run(&self, reach: &impl Reach, choice: Choice) -> Result<ExitCode, Failure> {
        let since = self.since.map(|age| Timestamp::now().saturating_sub(age)).transpose()?;
        let window = Window { since, previous: choice.is_previous(), ..Window::default() };
        let node = self.node.as_deref();
        let mut reader = Reader { reach, node, choice, window, marks: BTreeMap::new(), width: 0 };
        let outcome = match reader.print_backlog(self.tail).await {
            Ok(_) if self.follow => reader.follow().await,
            outcome => outcome,
        };
        match outcome {
            Err(error)
                if error
                    .downcast_ref::<io::Error>()
                    .is_some_and(|it| it.kind() == io::ErrorKind::BrokenPipe) =>
            {
                Ok(ExitCode::SUCCESS)
            }
            outcome => outcome,
        }
    }
}

impl<R: Reach> Reader<'_, R> {
    /// Returns the selected logs, plus the error if the operator logs could not be listed.
    async fn logs(&self) -> Result<(Vec<Log>, Option<Failure>), Failure> {
        if self.node.is_none() && self.choice == Choice::Operators {
            return Ok((self.reach.operator_logs().await?, None));
        }
        let (mut logs, mut hidden) = (self.reach.logs().await?, None);
        if let Some(node) = self.node {
            let names: Vec<_> = logs.iter().map(|log| log.name.as_str()).collect();
            if !names.contains(&node) {
                return Err(format!("there is no node {node}; available: {}", names.join(", ")).into());
            }
            logs.retain(|log| log.name == node);
        } else {
            match self.reach.operator_logs().await {
                Ok(more) => logs.extend(more),
                Err(why) => hidden = Some(why),
            }
        }
        logs.retain(|log| log.has_previous || !self.window.previous);
        Ok((logs, hidden))
    }

    /// Formats a line for display. Returns `None` if it is too old, or is an operator line that is not about
    /// this cluster.
    fn shown(&self, log: &Log, line: Line) -> Option<Line> {
        if self.window.since.is_some_and(|since| line.mark.time < since) {
            return None;
        }
        if !log.is_operator {
            return Some(line);
        }
        let (subject, text) = self.reach.operator_line(&line.text);
        (subject == Subject::ThisCluster).then_some(Line { text, ..line })
    }

    async fn print_backlog(&mut self, tail: Option<usize>) -> Result<ExitCode, Failure> {
        let (logs, hidden) = self.logs().await?;
        hidden.iter().for_each(|why| note(&format!("note: operator logs are not shown: {why}")));
        if logs.is_empty() {
            let why =
                if self.window.previous { "no container has restarted" } else { "there are no logs yet" };
            note(&format!("note: {why}"));
        }
        let max = tail.unwrap_or(usize::MAX).min(MAX_LINES / logs.len().max(1));
        let this = &*self;
        let read = logs.iter().map(|log| {
            // Request at least one line, to find out where the log ends.
            let window = Window { tail: (!log.is_operator).then_some(max + 1), ..this.window };
            Backlog::read(this.reach, log, (window, max), move |line| this.shown(log, line))
        });
        let backlogs: Vec<_> = stream::iter(read).buffered(AT_ONCE).collect().await;
        let (mut lines, mut code) = (Vec::new(), ExitCode::SUCCESS);
        for (log, backlog) in logs.iter().zip(backlogs) {
            match backlog {
                Ok(backlog) => {
                    if backlog.dropped > 0 && tail != Some(max) {
                        note(&format!("note: only the last {max} lines of {} are shown", log.name));
                    }
                    self.marks.extend(backlog.last.map(|mark| (log.name.clone(), mark)));
                    lines.extend(backlog.lines.into_iter().map(|line| (label(log), line)));
                }
                Err(why) => {
                    note(&format!("note: the log of {} cannot be read: {why}", log.name));
                    code = if log.is_operator && self.choice != Choice::Operators {
                        code
                    } else {
                        ExitCode::FAILURE
                    };
                }
            }
        }
        self.width = logs.iter().map(|log| label(log).len()).max().unwrap_or_default();
        self.print(lines, tail)?;
        Ok(code)
    }

    /// Prints new lines indefinitely. If a log stream ends, it is reopened after its last line.
    async fn follow(&mut self) -> Result<ExitCode, Failure> {
        let (mut feeds, mut open) = (SelectAll::new(), BTreeSet::new());
        let (mut next_check, mut trouble) = (Instant::now(), None);
        let (reach, window) = (self.reach, self.window);
        loop {
            if Instant::now() >= next_check {
                let listed = timeout(LINE_WITHIN, self.logs()).await.unwrap_or_else(|late| Err(late.into()));
                let why = listed.as_ref().err().map(ToString::to_string);
                if let Some(why) = why.as_ref().filter(|_| why != trouble) {
                    note(&format!("note: {why}; trying again"));
                }
                trouble = why;
                let logs = listed.map(|(logs, _)| logs).unwrap_or_default();
                for log in logs.into_iter().filter(|log| open.insert(log.name.clone())) {
                    let window = Window { follow: true, after: self.marks.get(&log.name).copied(), ..window };
                    let opened = async move {
                        let lines =
                            reach.read(&log, window).await.unwrap_or_else(|_| stream::empty().boxed());
                        let lines = lines.map(Result::ok).chain(stream::iter([None]));
                        // `None` marks the end of the stream.
                        lines
                            .scan(true, |goes_on, line| {
                                std::future::ready(std::mem::replace(goes_on, line.is_some()).then_some(line))
                            })
                            .map(move |line| (log.clone(), line))
                    };
                    feeds.push(Box::pin(opened.flatten_stream()));
                }
                next_check = Instant::now() + R::RECHECK_INTERVAL;
            }
            let (mut lines, until) = (Vec::new(), Instant::now() + GATHER);
            while Instant::now() < until {
                match timeout_at(until, feeds.next()).await {
                    Ok(Some((log, Some(line)))) => {
                        self.marks.insert(log.name.clone(), line.mark);
                        lines.extend(self.shown(&log, line).map(|line| (label(&log), line)));
                    }
                    Ok(Some((log, None))) => _ = open.remove(&log.name),
                    Ok(None) | Err(_) => tokio::time::sleep_until(until).await,
                }
            }
            self.print(lines, None)?;
        }
    }

    fn print(&mut self, mut lines: Vec<(String, Line)>, tail: Option<usize>) -> io::Result<()> {
        lines.sort_by_key(|(_, line)| line.mark.time);
        let is_merged = self.node.is_none() && self.choice != Choice::Operators;
        let mut out = io::BufWriter::new(io::stdout().lock());
        for (label, line) in lines.iter().skip(lines.len().saturating_sub(tail.unwrap_or(usize::MAX))) {
            if is_merged {
                self.width = self.width.max(label.len());
                write!(out, "{label:width$} ", width = self.width)?;
            }
            writeln!(out, "{}", line.text)?;
        }
        out.flush()
    }
}

/// Returns the prefix for a log's lines.
fn label(log: &Log) -> String {
    if log.is_operator { "operator".to_owned() } else { log.name.clone() }
}

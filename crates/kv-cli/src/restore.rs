//! The `restore` command, which restores keys or one shard into a running cluster. The operator and `kv-backup` do
//! the work, so it continues if this command exits.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use jiff::Timestamp;
use kv_api::annotations::Annotations;
use kv_api::annotations::partial_restore::{Action, Phase, REQUEST, Request, Status, Subject};
use kv_archive::{PartialMethod, PartialPreview, PartialTime};
use kv_engine::moment;
use tokio::time::{Instant, sleep};

use super::annotated::Annotated;
use super::backup::check_archived;
use super::show::size;
use super::{Failure, note, print};

const PERIOD: Duration = Duration::from_millis(100);

/// How long to wait for a restore to start, and for an operator or API server that is restarting.
const TIMEOUT: Duration = Duration::from_secs(90);

/// How long to wait for the progress markers to be deleted after a restore.
const CLEANUP: Duration = Duration::from_secs(25);

/// The pattern is stored in annotations, whose total size is limited.
const LONGEST_PATTERN: usize = 4096;

/// The arguments of `restore`.
#[derive(Debug, clap::Args)]
#[group(skip)] // Otherwise clap would give the argument group the same name as the enclosing subcommand.
pub(super) struct Restore {
    /// Restore the keys that match this glob pattern, in all databases.
    #[arg(long, value_name = "PATTERN", value_parser = pattern, required_unless_present_any = ["shard", "cancel"])]
    keys: Option<String>,
    /// Restore a shard that has lost its data. With --keys, restore only the matching keys of this shard.
    #[arg(long)]
    shard: Option<u16>,
    /// Restore the data as of this time, in RFC 3339 format. Default: the latest recovery point, or for an empty
    /// shard, the last one before it lost its data.
    #[arg(long, value_parser = time)]
    time: Option<u64>,
    /// Overwrite keys that exist. By default, they are skipped.
    #[arg(long, requires = "keys")]
    replace: bool,
    /// Do not ask for confirmation after the preview.
    #[arg(short, long)]
    yes: bool,
    /// Cancel the restore that is in progress, and wait until it has stopped. Restored keys are kept.
    #[arg(long, conflicts_with_all = ["keys", "shard", "time", "replace"])]
    cancel: bool,
}

fn pattern(text: &str) -> Result<String, String> {
    match text.len() {
        1..=LONGEST_PATTERN => Ok(text.to_owned()),
        _ => Err(format!("a pattern must have 1 to {LONGEST_PATTERN} bytes")),
    }
}

fn time(text: &str) -> Result<u64, &'static str> {
    let time = text.parse::<Timestamp>().ok().and_then(|time| time.as_millisecond().try_into().ok());
    time.ok_or("expected a time with a time zone, such as 2026-03-01T14:30:00Z")
}

async fn annotations(place: &impl Annotated) -> Result<Annotations, Failure> {
    Ok(place.read().await?.metadata.annotations.unwrap_or_default())
}

impl Restore {
    /// Shows the preview, asks for confirmation and waits for the result. If the same restore is already in progress,
    /// only waits.
    pub(super) async fn run(&self, place: &impl Annotated) -> Result<ExitCode, Failure> {
        let subject = match (self.keys.clone(), self.shard) {
            (Some(pattern), shard) => Subject::Keys { pattern, shard, replace: self.replace },
            (None, Some(shard)) => Subject::Shard(shard),
            (None, None) => return cancel(place).await,
        };
        let time = self.time.map_or(PartialTime::Latest, PartialTime::At);
        let running = Request::under_way(&annotations(place).await?);
        let is_same = |other: &Request| {
            other.action == Action::Confirm && other.subject == subject && other.time == time
        };
        if let Some(request) = running.filter(is_same) {
            note("This restore is already in progress.");
            return finish(place, &request).await;
        }
        let mut request = submit(place, subject, time, Action::Preview).await?;
        let outcome = self.confirm(place, &request).await;
        // The prompt may have been open for long enough that another restore has taken over.
        let is_current = Request::read(&annotations(place).await?).is_some_and(|now| now.id == request.id);
        if outcome.is_err() && is_current {
            place.annotate(REQUEST, None).await?;
        }
        request.confirmed_ms = Some(outcome?);
        if !is_current {
            return Err(REPLACED.into());
        }
        request.action = Action::Confirm;
        place.annotate(REQUEST, Some(&request.text())).await?;
        finish(place, &request).await
    }

    /// Waits for the preview and prints it. Returns the time of its recovery point if the user confirms it.
    async fn confirm(&self, place: &impl Annotated, request: &Request) -> Result<u64, Failure> {
        let status = wait(place, request, Phase::Previewed).await?;
        let (Phase::Previewed, Some(preview), Some(scope)) = (status.phase, &status.preview, &status.scope)
        else {
            return Err(status.message.into());
        };
        print(&described(&request.subject, scope.method, preview))?;
        if scope.method.loading_shard().is_some() && place.read().await?.spec.sites.is_some() {
            print(STANDBY)?;
        }
        if preview.keys == 0 && scope.method.loading_shard().is_none() {
            return Err(
                "this recovery point has no such keys; pass --time with a time before they were lost".into(),
            );
        }
        if self.yes || tokio::task::spawn_blocking(prompt).await?? {
            return Ok(preview.origin.time_ms);
        }
        Err("nothing was restored: answer yes, or pass --yes".into())
    }
}

const STANDBY: &str = "Warning: the standby site may have newer data, so consider promoting it instead. After this \
     restore, the standby keeps its data and replicates nothing until you recreate it empty.";

const REPLACED: &str = "the request was removed, or replaced by another restore";

fn prompt() -> io::Result<bool> {
    let mut answer = String::new();
    write!(io::stderr(), "Restore? [y/N] ")?;
    io::stdin().read_line(&mut answer)?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}

fn described(subject: &Subject, method: PartialMethod, preview: &PartialPreview) -> String {
    let mut lines = vec![
        format!("Restore of {subject}"),
        format!("  Recovery point: {}", moment(preview.origin.time_ms)),
        format!("  Keys:           {}", preview.keys),
        format!("  Size:           {}", size(preview.bytes)),
    ];
    let existing = match method {
        _ if preview.existing == 0 => "",
        PartialMethod::Replace => " (will be overwritten)",
        _ => " (will be skipped; --replace overwrites them)",
    };
    lines.push(format!("  Already exist:  {}{existing}", preview.existing));
    if method.loading_shard().is_some() {
        lines.push(
            "The shard's writes after this recovery point are lost, even if its volumes return.".to_owned(),
        );
    } else {
        lines.push(format!("  Expired since:  {}", preview.expired));
        if let Subject::Shard(_) = subject {
            lines.push("The shard is serving, so clients will see its keys return gradually.".to_owned());
        }
    }
    lines.extend(preview.warnings.iter().map(|warning| format!("Warning: {warning}")));
    lines.join("\n")
}

/// Stores a new request. Fails if another restore is in progress.
pub(super) async fn submit(
    place: &impl Annotated,
    subject: Subject,
    time: PartialTime,
    action: Action,
) -> Result<Request, Failure> {
    let cluster = place.read().await?;
    check_archived(&cluster)?;
    if let Some(Request { subject, .. }) = cluster.metadata.annotations.as_ref().and_then(Request::under_way)
    {
        return Err(format!("the restore of {subject} is in progress; wait for it, or pass --cancel").into());
    }
    let id = format!("{:016x}", getrandom::u64().map_err(|error| error.to_string())?);
    let request = Request {
        uid: cluster.metadata.uid.unwrap_or_default(),
        id,
        subject,
        time,
        action,
        confirmed_ms: None,
    };
    place.annotate(REQUEST, Some(&request.text())).await?;
    Ok(request)
}

/// Shows the progress until the restore has reached `phase` or a later one.
async fn wait(place: &impl Annotated, request: &Request, phase: Phase) -> Result<Status, Failure> {
    let (mut deadline, mut reported) = (Instant::now() + TIMEOUT, String::new());
    loop {
        let found = annotations(place).await.map(|all| (Request::read(&all), request.status(&all)));
        let hindrance = match found {
            Ok((_, Some(status))) if status.phase >= phase => return Ok(status),
            Ok((stored, _)) if stored.as_ref().is_none_or(|stored| stored.id != request.id) => {
                return Err(REPLACED.into());
            }
            Ok((_, Some(Status { phase: Phase::Pending, problem, message, .. }))) => {
                Some(problem.unwrap_or(message).into())
            }
            Ok((_, Some(Status { phase, problem, message, .. }))) => {
                let line = problem.map_or(message, |why| format!("retrying: {why}"));
                if line != reported && phase != Phase::Previewed {
                    note(&line);
                    reported = line;
                }
                None
            }
            Ok((_, None)) => {
                Some("no operator has answered; is one running, and is it recent enough?".into())
            }
            Err(why) => Some(why),
        };
        match hindrance {
            None => deadline = Instant::now() + TIMEOUT,
            Some(why) if Instant::now() > deadline && request.action == Action::Preview => return Err(why),
            Some(why) if Instant::now() > deadline => {
                return Err(format!("the request stays in effect, but its progress is unknown: {why}").into());
            }
            Some(_) => {}
        }
        sleep(PERIOD).await;
    }
}

/// Waits until the restore is over and has been cleaned up, and returns its last status.
pub(super) async fn outcome(place: &impl Annotated, request: &Request) -> Result<Status, Failure> {
    let status = wait(place, request, Phase::Finished).await?;
    let deadline = Instant::now() + CLEANUP;
    let remains = |all: Annotations| Request::read(&all).is_some_and(|stored| stored.id == request.id);
    while Instant::now() < deadline && annotations(place).await.is_ok_and(remains) {
        sleep(PERIOD).await;
    }
    Ok(status)
}

async fn finish(place: &impl Annotated, request: &Request) -> Result<ExitCode, Failure> {
    let status = outcome(place, request).await?;
    if status.phase != Phase::Finished && request.action != Action::Cancel {
        return Err(status.message.into());
    }
    print(&status.message)?;
    Ok(ExitCode::SUCCESS)
}

async fn cancel(place: &impl Annotated) -> Result<ExitCode, Failure> {
    let request = Request::read(&annotations(place).await?).ok_or("no restore is in progress")?;
    let request = Request { action: Action::Cancel, ..request };
    place.annotate(REQUEST, Some(&request.text())).await?;
    finish(place, &request).await
}

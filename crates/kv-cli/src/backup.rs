//! The `backup`, `backups` and `drill` commands, which take an on-demand backup, list what can be restored, and test
//! a restore.

use std::process::ExitCode;
use std::time::Duration;

use jiff::Timestamp;
use kv_archive::{Contents, RETENTION, Report, Request, is_name};
use kv_engine::delegation::operations::{drill_result, next_drill_ms};
use kv_engine::{moment, percent};
use kv_protocol::backup::catalog::Manifest;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::show::{Format, columns, size, words};
use super::{Failure, note, print};

/// Interval at which `kv-backup` is polled.
const PERIOD: Duration = Duration::from_millis(200);

/// How long transient errors are tolerated. `kv-backup` may be restarting, or a shard may be failing over.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Access to a cluster's archiver, `kv-backup`.
pub(super) trait Archive {
    /// Fetches the archiver's report.
    async fn report(&self) -> Result<Report, Failure>;

    /// Sends a request directly to the archiver.
    async fn send(&self, request: &Request) -> Result<(), Failure>;

    /// Asks the operator for a backup with this name.
    async fn request(&self, name: &str) -> Result<(), Failure>;

    /// Withdraws a failed request so that it is not retried.
    async fn withdraw(&self, name: &str) -> Result<(), Failure>;
}

/// The arguments of `backup`.
#[derive(Debug, clap::Args)]
#[group(skip)] // Otherwise clap would give the argument group the same name as the enclosing subcommand.
pub(super) struct Backup {
    /// Name of the backup. Default: manual-DATE-TIME.
    #[arg(value_name = "BACKUP", value_parser = name)]
    pub backup: Option<String>,
    /// Exempt the backup from retention, until `backups --release`.
    #[arg(long)]
    pub keep: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Format,
}

/// The arguments of `backups`.
#[derive(Debug, clap::Args)]
#[group(skip)] // Otherwise clap would give the argument group the same name as the enclosing subcommand.
pub(super) struct Backups {
    /// First exempt this existing backup from retention.
    #[arg(long, value_name = "BACKUP", value_parser = name, conflicts_with = "release")]
    keep: Option<String>,
    /// First let retention delete this backup again.
    #[arg(long, value_name = "BACKUP", value_parser = name)]
    release: Option<String>,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
}

fn name(text: &str) -> Result<String, &'static str> {
    let rule = "a name must consist of at most 253 letters, digits, '-', '.' and '_', and start with a letter or \
         digit";
    if is_name(text) { Ok(text.to_owned()) } else { Err(rule) }
}

/// Returns an error unless `kv-backup` is archiving the cluster.
pub(super) fn check_archived(cluster: &kv_api::KvCluster) -> Result<(), Failure> {
    if cluster.spec.backup.is_none() {
        return Err("backups are not configured for this cluster: set spec.backup.store".into());
    }
    match kv_api::archiving::BackupWork::of(cluster) {
        None => Err(super::IS_HIBERNATED.into()),
        Some(work) if work.backup.is_none() => {
            Err("backups are not available until the restore has finished".into())
        }
        Some(_) => Ok(()),
    }
}

impl Backup {
    /// Requests a backup, shows its progress, and prints the result when it completes.
    pub(super) async fn run(&self, archive: &impl Archive) -> Result<ExitCode, Failure> {
        let (known, _) = contents(archive).await?;
        let name = self.name(&known.backups, Timestamp::now())?;
        // The exemption comes first, so that it also applies if the backup completes after this command has exited.
        if self.keep {
            set_kept(archive, &name, true).await?;
        }
        archive.request(&name).await?;
        match completion(archive, &name).await {
            Ok(backup) => self.print(&backup),
            Err(why) => {
                archive.withdraw(&name).await?;
                if self.keep {
                    note(&format!(
                        "The name remains exempt from retention until `backups --release {name}`."
                    ));
                }
                Err(format!("backup {name} failed: {why}").into())
            }
        }
    }

    /// Returns an unused backup name, so that an older backup cannot be mistaken for the new one.
    fn name(&self, known: &[Manifest], now: Timestamp) -> Result<String, Failure> {
        let find = |name: &str| known.iter().find(|backup| backup.name == name);
        if let Some(name) = &self.backup {
            let taken =
                |old: &Manifest| format!("backup {name} already exists (taken at {})", moment(old.time_ms));
            return find(name).map_or_else(|| Ok(name.clone()), |old| Err(taken(old).into()));
        }
        Ok(unused_name(known, now))
    }

    fn print(&self, backup: &Manifest) -> Result<ExitCode, Failure> {
        let Manifest { name, time_ms, keys, bytes, .. } = backup;
        match self.output {
            Format::Table => {
                print(&format!(
                    "backup {name} is complete: {keys} keys, {}, as of {}",
                    size(*bytes),
                    moment(*time_ms)
                ))?;
            }
            format => format.print(&described(backup))?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Generates a timestamp-based name that none of the `known` backups uses.
pub(super) fn unused_name(known: &[Manifest], now: Timestamp) -> String {
    let first = format!("manual-{}", now.strftime("%Y%m%d-%H%M%S"));
    let further = (2..=known.len() + 1).map(|number| format!("{first}-{number}"));
    let is_unused = |name: &String| known.iter().all(|backup| backup.name != *name);
    std::iter::once(first.clone()).chain(further).find(is_unused).unwrap_or_default()
}

/// Waits for a backup to complete. Fails if the backup stays blocked for [`TIMEOUT`].
async fn completion(archive: &impl Archive, name: &str) -> Result<Manifest, Failure> {
    let (mut deadline, mut reported) = (Instant::now() + TIMEOUT, String::new());
    loop {
        let hindrance = match archive.report().await {
            Ok(report) => {
                let mut backups = report.archive.iter().flat_map(|contents| &contents.backups);
                if let Some(backup) = backups.find(|backup| backup.name == name) {
                    return Ok(backup.clone());
                }
                if let Some(problem) = report.problems.get(&format!("backup {name}")) {
                    return Err(problem.message.clone().into());
                }
                let progress = report.running.as_ref().map(|(running, progress)| match running == name {
                    true => format!("backup {name}: {}%", percent(*progress)),
                    false => format!("backup {name} is waiting for backup {running}"),
                });
                if let Some(progress) = progress.as_ref().filter(|progress| **progress != reported) {
                    note(progress);
                    reported.clone_from(progress);
                }
                fault(&report).or_else(|| {
                    progress.is_none().then(|| "it has not started; is an operator running?".into())
                })
            }
            Err(why) => Some(why),
        };
        match hindrance {
            None => deadline = Instant::now() + TIMEOUT,
            Some(why) if Instant::now() > deadline => return Err(why),
            Some(_) => {}
        }
        sleep(PERIOD).await;
    }
}

/// Repeats `request` until `outcome` finds its result in a report. Fails once `kv-backup` has been unreachable for
/// [`TIMEOUT`], or `obstacle` has returned a problem for that long.
async fn carry_out<T>(
    archive: &impl Archive,
    request: &Request,
    outcome: impl Fn(&Report) -> Option<T>,
    obstacle: impl Fn(&Report) -> Option<Failure>,
) -> Result<T, Failure> {
    let mut deadline = Instant::now() + TIMEOUT;
    loop {
        let hindrance = match async { archive.send(request).await.and(archive.report().await) }.await {
            Ok(report) => match outcome(&report) {
                Some(result) => return Ok(result),
                None => obstacle(&report),
            },
            Err(why) if why.to_string().contains("unknown command") => {
                return Err("the cluster's kv-backup is too old for this; update the cluster's image".into());
            }
            Err(why) => Some(why),
        };
        match hindrance {
            None => deadline = Instant::now() + TIMEOUT,
            Some(why) if Instant::now() > deadline => return Err(why),
            Some(_) => {}
        }
        sleep(PERIOD).await;
    }
}

/// Exempts a backup from retention or releases it, and waits until the store has recorded that.
async fn set_kept(archive: &impl Archive, name: &str, is_kept: bool) -> Result<(), Failure> {
    let request = if is_kept { Request::Keep(name.to_owned()) } else { Request::Release(name.to_owned()) };
    let is_done = |report: &Report| (report.archive.as_ref()?.kept.contains(name) == is_kept).then_some(());
    let obstacle = |report: &Report| {
        report.problems.get(RETENTION).map(|problem| problem.message.clone().into()).or_else(|| fault(report))
    };
    carry_out(archive, &request, is_done, obstacle).await
}

/// Runs a drill on the latest recovery point, and waits for the result.
pub(super) async fn drill(archive: &impl Archive) -> Result<ExitCode, Failure> {
    let (_, report) = contents(archive).await?;
    let since_ms =
        next_drill_ms(&report).ok_or("there is no intact backup to test; see the Restorable condition")?;
    note("Restoring the latest recovery point in kv-backup, and verifying the result");
    let outcome = |report: &Report| report.drill.clone().filter(|drill| drill.time_ms >= since_ms);
    let drill = carry_out(archive, &Request::Drill(since_ms), outcome, |_| None).await?;
    match drill.problem {
        None => Ok(print(&drill_result(&drill)).map(|()| ExitCode::SUCCESS)?),
        Some(problem) => Err(format!("the drill failed: {}", problem.message).into()),
    }
}

/// Returns the problem that is blocking backups, if any.
fn fault(report: &Report) -> Option<Failure> {
    kv_engine::hindrance(report).map(|problem| problem.message.clone().into())
}

/// Returns the store's contents and the report they came from. Waits if `kv-backup` is still starting.
async fn contents(archive: &impl Archive) -> Result<(Contents, Report), Failure> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let why = match archive.report().await {
            Ok(report) => match (report.archive.clone(), fault(&report)) {
                (Some(contents), _) => return Ok((contents, report)),
                (None, Some(why)) => return Err(why),
                (None, None) => "kv-backup has not read the store yet".into(),
            },
            Err(why) => why,
        };
        if Instant::now() > deadline {
            return Err(why);
        }
        sleep(PERIOD).await;
    }
}

impl Backups {
    /// Prints the backups and the recovery window.
    pub(super) async fn run(&self, archive: &impl Archive) -> Result<ExitCode, Failure> {
        if let Some(name) = self.keep.as_ref().or(self.release.as_ref()) {
            let (known, _) = contents(archive).await?;
            if !known.kept.contains(name) && known.backups.iter().all(|backup| backup.name != *name) {
                return Err(format!("there is no backup {name}").into());
            }
            set_kept(archive, name, self.keep.is_some()).await?;
        }
        let (contents, report) = contents(archive).await?;
        report.problems.values().for_each(|problem| note(&format!("Warning: {}", problem.message)));
        match self.output {
            Format::Table => print(&table(&contents, &report).join("\n"))?,
            format => format.print(&listed(&contents))?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn time(milliseconds: u64) -> String {
    moment(milliseconds).to_string()
}

fn described(backup: &Manifest) -> Value {
    let Manifest { name, time_ms, shards, keys, bytes, .. } = backup;
    json!({ "name": name, "time": time(*time_ms), "shards": shards, "keys": keys, "bytes": bytes })
}

/// Returns the backups and the recovery window in machine-readable form.
pub(super) fn listed(contents: &Contents) -> Value {
    let gaps =
        contents.gaps.iter().map(|(from, until)| json!({ "from": time(*from), "until": time(*until) }));
    json!({
        "backups": contents.backups.iter().map(described).collect::<Value>(),
        "kept": contents.kept,
        "restorableFrom": contents.span.map(|(from, _)| time(from)),
        "restorableUntil": contents.span.map(|(_, until)| time(until)),
        "gaps": gaps.collect::<Value>(),
    })
}

fn table(contents: &Contents, report: &Report) -> Vec<String> {
    let row = |backup: &Manifest| {
        let Manifest { name, time_ms, shards, keys, bytes, .. } = backup;
        vec![
            name.clone(),
            time(*time_ms),
            shards.to_string(),
            keys.to_string(),
            size(*bytes),
            (if contents.kept.contains(name) { "yes" } else { "no" }).to_owned(),
        ]
    };
    let head = words(&["NAME", "TIME", "SHARDS", "KEYS", "SIZE", "KEPT"]);
    let mut lines = match contents.backups.is_empty() {
        true => vec!["There are no backups yet.".to_owned()],
        false => columns(&std::iter::once(head).chain(contents.backups.iter().map(row)).collect::<Vec<_>>()),
    };
    let span =
        contents.span.map(|(from, until)| format!("Restorable from {} until {}", time(from), time(until)));
    let gaps = contents
        .gaps
        .iter()
        .map(|(from, until)| format!("  except between {} and {}", time(*from), time(*until)));
    let running = report
        .running
        .iter()
        .map(|(name, done)| format!("Backup {name} is in progress: {}%", percent(*done)));
    let drill = report.drill.iter().map(drill_result);
    let remarks: Vec<_> = span.into_iter().chain(gaps).chain(running).chain(drill).collect();
    lines.extend((!remarks.is_empty()).then(String::new));
    lines.extend(remarks);
    lines
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use kv_archive::Problem;

    use super::*;

    fn made(name: &str) -> Manifest {
        Manifest { name: name.to_owned(), time_ms: 1500, ..Manifest::default() }
    }

    #[test]
    fn a_new_backup_never_gets_the_name_of_an_old_one() {
        let name = |requested: Option<&str>, known: &[Manifest]| {
            let backup = Backup { backup: requested.map(str::to_owned), keep: false, output: Format::Table };
            backup.name(known, Timestamp::UNIX_EPOCH).map_err(|error| error.to_string())
        };
        assert_eq!(name(None, &[]).unwrap(), "manual-19700101-000000");
        assert_eq!(name(None, &[made("manual-19700101-000000")]).unwrap(), "manual-19700101-000000-2");
        assert_eq!(
            name(Some("a"), &[made("a")]).unwrap_err(),
            "backup a already exists (taken at 1970-01-01T00:00:01.5Z)"
        );
    }

    /// A store that rejects writes. Holds the pending backup requests.
    #[derive(Default)]
    struct Full(Mutex<Vec<String>>);

    impl Archive for Full {
        async fn report(&self) -> Result<Report, Failure> {
            let problem = Problem { reason: "StoreRefuses".into(), message: "the store is full".into() };
            let problems = [("store".to_owned(), problem)].into();
            Ok(Report { archive: Some(Contents::default()), problems, ..Report::default() })
        }

        async fn send(&self, _: &Request) -> Result<(), Failure> {
            Err("ERR unknown command".into())
        }

        async fn request(&self, name: &str) -> Result<(), Failure> {
            self.0.lock().unwrap().push(name.to_owned());
            Ok(())
        }

        async fn withdraw(&self, name: &str) -> Result<(), Failure> {
            self.0.lock().unwrap().retain(|other| other != name);
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_backup_is_taken_that_an_older_archiver_would_not_keep() {
        let (store, backup) = (Full::default(), Backup { backup: None, keep: true, output: Format::Table });
        let error = backup.run(&store).await.unwrap_err();
        assert!(error.to_string().contains("update the cluster's image"), "{error}");
        assert!(store.0.lock().unwrap().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_backup_that_keeps_failing_is_given_up_with_its_cause() {
        let (store, backup) =
            (Full::default(), Backup { backup: Some("a".into()), keep: false, output: Format::Table });
        let error = backup.run(&store).await.unwrap_err();
        assert_eq!(error.to_string(), "backup a failed: the store is full");
        assert!(store.0.lock().unwrap().is_empty());
    }
}

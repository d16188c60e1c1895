//! The `cli` command, which runs Redis commands from a prompt, a pipe or the command line. The user does not
//! need to supply an address, password or certificate.
//!
//! `scope` decides which nodes a command applies to, `routing` sends it to them, and `session` holds the
//! state that persists between commands.

use std::ffi::OsString;
use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::process::ExitCode;

use futures::StreamExt;
use kv_types::directive::split_args;
use rustyline::error::ReadlineError;
use rustyline::{Config, DefaultEditor};

use super::reach::Reach;
use super::{Failure, note, print};

mod conflicts;
mod group_counts;
mod history;
mod link;
mod login;
mod pool;
mod reply;
mod routes;
mod routing;
mod scope;
mod session;
mod slot_sizes;
mod split;

pub(super) use conflicts::Conflicts;
pub(super) use group_counts::count_groups;
pub(super) use link::{ANSWER_WITHIN, Link};
pub(super) use login::{Login, Who};
use pool::Pool;
pub(super) use reply::Reply;
use scope::{Scope, Words, is_report, scope, word};
use session::{Outcome, Session};
pub(super) use slot_sizes::SlotSizes;

/// Maximum number of lines in the history.
const HISTORY: usize = 1000;

const HELP: &str = "Type a command as you would in redis-cli, for example: SET greeting \"hello world\"
COMMAND DOCS NAME describes a command. Ctrl-C cancels a command or subscription; quit or Ctrl-D exits.";

/// The arguments of `cli`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(super) struct Client {
    /// Send all commands to this node, such as shop-0-1, and do not follow redirections. A replica serves
    /// reads.
    #[arg(long)]
    node: Option<String>,
    #[command(flatten)]
    who: Who,
    /// Database number.
    #[arg(long, value_name = "NUMBER")]
    db: Option<u32>,
    /// Print values without types or quotes. This is the default when standard output is not a terminal.
    #[arg(long, overrides_with = "no_raw")]
    raw: bool,
    /// Print types and quotes even when standard output is not a terminal.
    #[arg(long)]
    no_raw: bool,
    /// Read the last argument of the command from standard input.
    #[arg(short = 'x', requires = "command")]
    last_from_input: bool,
    /// Command to run, preferably after `--`. If omitted, opens a prompt, or reads commands from standard
    /// input if it is not a terminal.
    #[arg(allow_negative_numbers = true)]
    command: Vec<OsString>,
}

impl Client {
    /// Runs the commands. In non-interactive mode, the exit code is 1 if any command failed.
    pub(super) async fn run(self, reach: &impl Reach) -> Result<ExitCode, Failure> {
        let mut session = self.session(reach).await?;
        let output =
            Output { is_raw: self.raw || !(self.no_raw || io::stdout().is_terminal()), is_alone: false };
        let mut words: Vec<_> = self.command.into_iter().map(OsString::into_encoded_bytes).collect();
        if self.last_from_input {
            let mut last = Vec::new();
            io::stdin().read_to_end(&mut last)?;
            words.push(last);
        }
        let outcome = match (words.is_empty(), io::stdin().is_terminal()) {
            (true, true) => return prompt(session, reach.name(), output).await,
            (true, false) => pipe(&mut session, output).await,
            (false, _) => Output { is_alone: true, ..output }
                .run(&mut session, &words)
                .await
                .map(|ran| ran == Ran::Well),
        };
        match outcome {
            Err(error)
                if error
                    .downcast_ref::<io::Error>()
                    .is_some_and(|it| it.kind() == io::ErrorKind::BrokenPipe) =>
            {
                Ok(ExitCode::SUCCESS)
            }
            Ok(_) if session.is_in_transaction() => {
                Err("MULTI was not followed by EXEC, so the queued commands were not run".into())
            }
            outcome => Ok(if outcome? { ExitCode::SUCCESS } else { ExitCode::FAILURE }),
        }
    }

    async fn session<'a, R: Reach>(&self, reach: &'a R) -> Result<Session<'a, R>, Failure> {
        let (cluster, nodes) = futures::try_join!(reach.cluster(), reach.nodes())?;
        if nodes.is_empty() {
            return Err(format!("{} has no running nodes; check its status", reach.name()).into());
        }
        let mut settings = Vec::new();
        if let Some(node) = &self.node {
            let mut names: Vec<_> = nodes.iter().map(|node| node.name.as_str()).collect();
            if !names.contains(&node.as_str()) {
                names.sort_unstable();
                return Err(format!("node {node} is not running; running nodes: {}", names.join(", ")).into());
            }
            settings.push(vec![b"READONLY".to_vec()]);
        }
        settings.extend(self.db.map(|db| vec![b"SELECT".to_vec(), db.to_string().into_bytes()]));
        let login = self.who.login(reach, &cluster).await?;
        Ok(Session::new(Pool::new(reach, login, nodes, settings), self.node.clone()))
    }
}

fn ends(words: &Words) -> bool {
    ["quit", "exit"].contains(&word(words, 0).as_str())
}

/// Runs each line of standard input, and returns whether all succeeded. Stops early if later lines would run
/// in the wrong database or as the wrong user, or if a command's outcome is unknown.
async fn pipe(session: &mut Session<'_, impl Reach>, output: Output) -> Result<bool, Failure> {
    let mut is_well = true;
    for (line, number) in io::BufReader::new(io::stdin()).split(b'\n').zip(1_u64..) {
        let stop =
            |why: &dyn std::fmt::Display| format!("line {number}: {why}; the remaining lines were not run");
        let words = split_args(&line?).map_err(|why| stop(&why))?;
        if ends(&words) {
            break;
        }
        if words.is_empty() {
            continue;
        }
        let ran = match output.run(session, &words).await {
            Err(error) if error.is::<link::Error>() => return Err(stop(&error).into()),
            ran => ran?,
        };
        if ran != Ran::Well && scope(&words) == Scope::Setting && !session.is_in_transaction() {
            return Err(stop(&format!("{} failed", word(&words, 0).to_uppercase())).into());
        }
        is_well &= ran == Ran::Well;
    }
    Ok(is_well)
}

async fn prompt(
    mut session: Session<'_, impl Reach>,
    cluster: &str,
    output: Output,
) -> Result<ExitCode, Failure> {
    session.check().await?;
    let config = Config::builder().max_history_size(HISTORY)?.history_ignore_space(true).build();
    let (mut editor, mut file) = (DefaultEditor::with_config(config)?, history::file());
    // The file does not exist on first use.
    file.iter().for_each(|file| drop(editor.load_history(file)));
    loop {
        let line = match editor.readline(&session.prompt(cluster)) {
            Err(ReadlineError::Interrupted) => continue,
            Err(ReadlineError::Eof) => return Ok(ExitCode::SUCCESS),
            line => line?,
        };
        // Pasted input may contain several lines.
        for line in line.lines() {
            let words = match split_args(line.as_bytes()) {
                Ok(words) if words.is_empty() => continue,
                Ok(words) if ends(&words) => return Ok(ExitCode::SUCCESS),
                Ok(words) => words,
                Err(why) => {
                    session.spoil();
                    print(&format!("(error) ERR {why}"))?;
                    break;
                }
            };
            let ran = match word(&words, 0).as_str() {
                "help" | "?" => print(HELP).map(|()| Ran::Well)?,
                "clear" => editor.clear_screen().map(|()| Ran::Well)?,
                _ => tokio::select! {
                    ran = output.run(&mut session, &words) => ran.unwrap_or_else(|error| {
                        note(&format!("error: {error}"));
                        Ran::Unknown
                    }),
                    _ = tokio::signal::ctrl_c() => {
                        note("");
                        Ran::Failed
                    }
                },
            };
            // Keep unrecognized commands out of the history: they may be a password or a misspelled AUTH.
            if ran != Ran::Unknown && !session.is_in_transaction() && !history::is_secret(&words) {
                editor.add_history_entry(line)?;
                if let Some(Err(error)) = file.as_ref().map(|file| editor.append_history(file)) {
                    note(&format!("note: cannot save the history: {error}"));
                    file = None;
                }
            }
        }
    }
}

/// The outcome of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ran {
    Well,
    Failed,
    /// The command failed, and the input may not have been a command at all.
    Unknown,
}

/// How replies are printed.
#[derive(Clone, Copy, Debug)]
struct Output {
    is_raw: bool,
    /// Whether only one command is run. If so, errors go to standard error so that scripts cannot mistake
    /// them for values.
    is_alone: bool,
}

impl Output {
    /// Runs a command and prints its replies or messages.
    async fn run(self, session: &mut Session<'_, impl Reach>, words: &Words) -> Result<Ran, Failure> {
        let replies = match session.run(words).await? {
            Outcome::Reply(reply) => vec![(None, reply)],
            Outcome::Each(replies) => replies.into_iter().map(|(node, reply)| (Some(node), reply)).collect(),
            Outcome::Messages(mut messages) => {
                if !self.is_raw {
                    note("Reading messages... (press Ctrl-C to quit)");
                }
                while let Some((node, message)) = messages.next().await.transpose()? {
                    self.print(&node.map_or_else(String::new, |node| format!("{node} ")), &message, false)?;
                }
                Vec::new()
            }
        };
        let mut ran = Ran::Well;
        for (node, reply) in replies {
            let heading = node.map_or_else(String::new, |node| format!("{node}:\n"));
            self.print(&heading, &reply, is_report(words))?;
            if reply.error().is_some_and(|error| error.starts_with("ERR unknown")) {
                ran = Ran::Unknown;
            } else if reply.has_error() {
                ran = Ran::Failed;
            }
        }
        Ok(ran)
    }

    fn print(self, heading: &str, reply: &Reply, is_report: bool) -> io::Result<()> {
        let is_error = reply.error().is_some();
        let body = if self.is_raw || (is_report && !is_error) { reply.raw() } else { reply.formatted() };
        let end: &[u8] = if is_report && body.ends_with(b"\n") { b"" } else { b"\n" };
        let text = [heading.as_bytes(), &body, end].concat();
        if is_error && self.is_alone {
            return io::stderr().write_all(&text);
        }
        let mut out = io::stdout().lock();
        out.write_all(&text).and_then(|()| out.flush())
    }
}

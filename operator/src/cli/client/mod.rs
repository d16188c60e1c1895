//! `cli`: a prompt, a pipe or one command at a cluster, for which the user needs no address, password or certificate.
//!
//! `scope` says which nodes a command concerns, `routing` takes it there, and `session` keeps what lasts from one command to the next.

use std::ffi::OsString;
use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;

use futures::StreamExt;
use kv_core::directive::split_args;
use rustyline::error::ReadlineError;
use rustyline::{Config, DefaultEditor};

use super::reach::Reach;
use super::{Failure, note, print};

mod conflicts;
mod history;
mod link;
mod login;
mod pool;
mod reply;
mod routing;
mod scope;
mod session;

pub(super) use conflicts::Conflicts;
pub(super) use link::{ANSWER_WITHIN, Link};
pub(super) use login::{Login, Who};
use pool::Pool;
pub(super) use reply::Reply;
use scope::{Scope, Words, is_report, scope, word};
use session::{Outcome, Session};

/// How many lines the history keeps.
const HISTORY: usize = 1000;

const HELP: &str = "Type a command as for redis-cli, such as: SET greeting \"hello world\"
COMMAND DOCS NAME describes a command. Ctrl-C gives up a command or a subscription; quit or Ctrl-D ends.";

/// The arguments of `cli`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(super) struct Client {
    /// Send all commands to this node, such as shop-0-1, and follow no redirection. A replica answers reads.
    #[arg(long)]
    node: Option<String>,
    #[command(flatten)]
    who: Who,
    /// Number of the database.
    #[arg(long, value_name = "NUMBER")]
    db: Option<u32>,
    /// Print values without types and quotes. Default where the output is no terminal.
    #[arg(long, overrides_with = "no_raw")]
    raw: bool,
    /// Print types and quotes also where the output is no terminal.
    #[arg(long)]
    no_raw: bool,
    /// Read the last argument of the command from standard input.
    #[arg(short = 'x', requires = "command")]
    last_from_input: bool,
    /// One command, best after `--`. Default: a prompt, or the lines of standard input if that is no terminal.
    #[arg(allow_negative_numbers = true)]
    command: Vec<OsString>,
}

impl Client {
    /// Runs the commands. Outside of the prompt, the exit code is 1 if any of them has failed.
    pub(super) async fn run(self, reach: &impl Reach) -> Result<ExitCode, Failure> {
        let mut session = self.session(reach).await?;
        let output =
            Output { is_raw: self.raw || !(self.no_raw || io::stdout().is_terminal()), is_alone: false };
        let mut words: Vec<_> = self.command.into_iter().map(OsString::into_vec).collect();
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
                Err("MULTI has no EXEC, so its commands have not run".into())
            }
            outcome => Ok(if outcome? { ExitCode::SUCCESS } else { ExitCode::FAILURE }),
        }
    }

    async fn session<'a, R: Reach>(&self, reach: &'a R) -> Result<Session<'a, R>, Failure> {
        let (cluster, nodes) = futures::try_join!(reach.cluster(), reach.nodes())?;
        if nodes.is_empty() {
            return Err(format!("no node of {} runs; its status says why", reach.name()).into());
        }
        let mut settings = Vec::new();
        if let Some(node) = &self.node {
            let mut names: Vec<_> = nodes.iter().map(|node| node.name.as_str()).collect();
            if !names.contains(&node.as_str()) {
                names.sort_unstable();
                return Err(format!("no node {node} runs; these do: {}", names.join(", ")).into());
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

/// Runs the lines of standard input, and returns whether all went well. Stops where later lines would run in the wrong database or as the
/// wrong user, or where it is not known whether a command has run.
async fn pipe(session: &mut Session<'_, impl Reach>, output: Output) -> Result<bool, Failure> {
    let mut is_well = true;
    for (line, number) in io::BufReader::new(io::stdin()).split(b'\n').zip(1_u64..) {
        let stop = |why: &dyn std::fmt::Display| format!("line {number}: {why}; no later line has run");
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
            return Err(stop(&format!("{} has failed", word(&words, 0).to_uppercase())).into());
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
    // There is no file at the first time.
    file.iter().for_each(|file| drop(editor.load_history(file)));
    loop {
        let line = match editor.readline(&session.prompt(cluster)) {
            Err(ReadlineError::Interrupted) => continue,
            Err(ReadlineError::Eof) => return Ok(ExitCode::SUCCESS),
            line => line?,
        };
        // Pasted lines come at once.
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
            // A line that no node has understood may be a password, or a misspelt AUTH.
            if ran != Ran::Unknown && !session.is_in_transaction() && !history::is_secret(&words) {
                editor.add_history_entry(line)?;
                if let Some(Err(error)) = file.as_ref().map(|file| editor.append_history(file)) {
                    note(&format!("note: the history is not saved: {error}"));
                    file = None;
                }
            }
        }
    }
}

/// How a command has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ran {
    Well,
    Failed,
    /// It has failed, and may be no command at all.
    Unknown,
}

/// How replies are printed.
#[derive(Clone, Copy, Debug)]
struct Output {
    is_raw: bool,
    /// Whether there is only one command. Its error goes to standard error, so that no script takes it for a value.
    is_alone: bool,
}

impl Output {
    /// Runs a command, and prints what it brings.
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

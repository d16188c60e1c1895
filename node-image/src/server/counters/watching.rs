//! Command tracing: the logs of slow and large commands (SLOWLOG, COMMANDLOG) and the live command feed
//! (MONITOR).

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use kv_types::directive::{self, Directive, Kind};

use super::Counters;
use crate::command::{Args, CommandSpec, Flags};
use crate::config::Tunables;
use crate::memory::budget;
use crate::server::{Client, ClientKey, Clients, Clock, Server, Tally};

/// How many arguments of a command the log stores, and how many bytes of each.
const MAX_ARGS: usize = 32;
const MAX_BYTES: usize = 128;

/// Placeholder shown instead of a secret.
const REDACTED: &[u8] = b"(redacted)";

/// The type of a command log, named after the threshold that its entries exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Excess {
    /// Execution time in microseconds.
    Time,
    /// Request size in bytes.
    Request,
    /// Reply size in bytes.
    Reply,
}

/// A log entry for a slow or large command.
#[derive(Clone, Debug)]
pub struct Slow {
    /// Monotonically increasing entry ID.
    pub id: u64,
    /// When the command ran, in Unix seconds.
    pub unix_seconds: u64,
    /// Duration in microseconds or size in bytes, depending on the log.
    pub amount: u64,
    /// The command's arguments, truncated if necessary.
    pub args: Vec<Vec<u8>>,
    /// Address of the client.
    pub address: String,
    /// Name of the client.
    pub name: String,
}

/// A command log, newest entry first.
#[derive(Debug, Default)]
pub struct SlowLog {
    /// The entries.
    pub entries: VecDeque<Slow>,
    next_id: u64,
}

impl SlowLog {
    /// Copies of the latest `count` entries.
    pub(crate) fn latest(&self, count: usize) -> Vec<Slow> {
        self.entries.iter().take(count).cloned().collect()
    }
}

/// Returns the arguments with passwords redacted.
fn shown<'a>(spec: &CommandSpec, args: Args<'a>) -> Vec<&'a [u8]> {
    let secret = |index: usize| match spec.name {
        "auth" => index > 0,
        "acl" => index > 1 && !["CAT", "GENPASS", "LOG"].iter().any(|open| args.is(1, open)),
        "hello" => index > 2 && (args.is(index - 1, "AUTH") || args.is(index - 2, "AUTH")),
        "migrate" => {
            index > 6
                && (args.is(index - 1, "AUTH") || args.is(index - 1, "AUTH2") || args.is(index - 2, "AUTH2"))
        }
        "config" => {
            let directive = || directive::lookup(args.text(index.checked_sub(1)?).ok()?);
            let logs_in =
                |directive: &Directive| directive.kind == Kind::Secret || directive.name == "masteruser";
            index > 2 && index % 2 == 1 && directive().is_some_and(logs_in)
        }
        // These subcommands carry passwords or password hashes.
        "kv" => index > 1 && (args.is(1, "USERS") || args.is(1, "SITE") || args.is(1, "CONFIG")),
        _ => false,
    };
    let all = args.all().iter().enumerate();
    all.map(|(index, arg)| if secret(index) { REDACTED } else { *arg }).collect()
}

/// Truncates the arguments for storage in the log.
fn shortened(args: &[&[u8]]) -> Vec<Vec<u8>> {
    let kept = if args.len() > MAX_ARGS { MAX_ARGS - 1 } else { args.len() };
    let mut all: Vec<Vec<u8>> = Vec::with_capacity(kept + 1);
    for arg in args.iter().take(kept) {
        let mut shown = arg.get(..MAX_BYTES).unwrap_or(arg).to_vec();
        if arg.len() > MAX_BYTES {
            shown.extend_from_slice(format!("... ({} more bytes)", arg.len() - MAX_BYTES).as_bytes());
        }
        all.push(shown);
    }
    if args.len() > kept {
        all.push(format!("... ({} more arguments)", args.len() - kept).into_bytes());
    }
    all
}

/// Formats a command as a MONITOR line.
fn line(unix_micros: u128, client: &Client, args: &[&[u8]]) -> String {
    let is_script = client.session.as_ref().is_some_and(|session| session.speaks.is_some());
    let who = match &client.socket {
        _ if is_script => "lua".to_owned(),
        Some(path) => format!("unix:{path}"),
        None => client.peer.to_string(),
    };
    let mut line =
        format!("{}.{:06} [{} {who}]", unix_micros / 1_000_000, unix_micros % 1_000_000, client.db);
    for arg in args {
        line.push_str(" \"");
        for byte in *arg {
            match byte {
                b'"' | b'\\' => line.extend(['\\', char::from(*byte)]),
                b'\n' => line.push_str("\\n"),
                b'\r' => line.push_str("\\r"),
                b'\t' => line.push_str("\\t"),
                7 => line.push_str("\\a"),
                8 => line.push_str("\\b"),
                b' '..=b'~' => line.push(char::from(*byte)),
                other => _ = write!(line, "\\x{other:02x}"),
            }
        }
        line.push('"');
    }
    line
}

impl Counters {
    /// Records a stall of the data thread for `LATENCY` if it lasted at least `latency-monitor-threshold`.
    pub(in crate::server) fn note_delay(
        &mut self,
        tunables: &Tunables,
        event: &'static str,
        took: Duration,
        clock: Clock,
    ) {
        if tunables.slow.held_up.is_some_and(|threshold| took >= threshold) {
            self.latency.note(event, clock.unix_ms / 1000, took);
        }
    }

    /// `MONITOR`: streams other clients' commands to this client until it disconnects or sends RESET.
    pub(crate) fn add_monitor(&mut self, clients: &mut Clients, key: ClientKey) {
        let Some(client) = clients.get_mut(key) else { return };
        let session = client.session.get_or_insert_default();
        if !std::mem::replace(&mut session.monitors, true) {
            self.monitors.push(key);
        }
    }

    /// Sends a command to all MONITOR clients.
    #[cold]
    pub(in crate::server) fn feed_monitors(
        &self,
        clients: &mut Clients,
        tunables: &Tunables,
        key: ClientKey,
        spec: &CommandSpec,
        args: Args<'_>,
    ) {
        let Some(client) = clients.get(key) else { return };
        if spec.flags.contains(Flags::ADMIN)
            || (client.user.is_peer() && !client.is_parent())
            || client.sentinel
        {
            return;
        }
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        // Escaping turns a byte into up to four.
        let bytes = 4 * args.all().iter().map(|arg| arg.len() + 1).sum::<usize>();
        let line =
            budget::check_incoming(bytes, 0).map(|()| line(now.as_micros(), client, &shown(spec, args)));
        for &monitor in &self.monitors {
            let Some(client) = clients.get(monitor).filter(|client| !client.doomed) else { continue };
            let start = client.output.len();
            let fits =
                |line: &String| budget::check_message(&client.output, client.pending(), line.len()).is_ok();
            let Some(line) = line.as_ref().ok().filter(|line| fits(line)) else {
                crate::warning!(
                    "Closing client {}: its MONITOR output would exceed the node's memory limit",
                    client.peer
                );
                clients.doom(monitor);
                continue;
            };
            clients.reply(tunables, monitor).simple(line);
            if let Some(client) = clients.get_mut(monitor) {
                client.note_plain(start);
            }
        }
    }
}

impl Tally {
    /// Counts a command before it runs. Returns the current time if the command should be timed.
    #[inline]
    pub(in crate::server) fn begin_timing(
        &mut self,
        tunables: &Tunables,
        spec: &CommandSpec,
    ) -> Option<Instant> {
        let stands_for_others = self.begin(spec);
        (stands_for_others || tunables.slow.covers(spec)).then(Instant::now)
    }
}

impl Server {
    /// Adds a command to a log. `amount` is its duration in microseconds or its size in bytes.
    #[cold]
    pub(in crate::server) fn log_command(
        &mut self,
        excess: Excess,
        key: ClientKey,
        (spec, args): (&CommandSpec, Args<'_>),
        amount: u64,
    ) {
        let max = match excess {
            Excess::Time => self.tunables.slow.entries,
            Excess::Request => self.tunables.large_requests.entries,
            Excess::Reply => self.tunables.large_replies.entries,
        };
        let client = self.clients.get(key);
        // The maps and reports exchanged with the operator are expected to be large.
        if excess != Excess::Time && client.is_some_and(|client| client.user.is_peer()) {
            return;
        }
        let log = self.counters.log_mut(excess);
        if max == 0 {
            return log.entries.clear();
        }
        log.entries.push_front(Slow {
            id: log.next_id,
            unix_seconds: self.clock.unix_ms / 1000,
            amount,
            args: shortened(&shown(spec, args)),
            address: client.map(Client::address).unwrap_or_default(),
            name: client.map(|client| client.name.clone()).unwrap_or_default(),
        });
        log.next_id += 1;
        log.entries.truncate(max);
    }

    /// Records the duration of a command, and logs it if it was slow.
    pub(in crate::server) fn end_timing(
        &mut self,
        key: ClientKey,
        spec: &CommandSpec,
        args: Args<'_>,
        began: Instant,
    ) {
        let slow = self.tunables.slow;
        let took = began.elapsed();
        let waits = self.clients.get(key).is_some_and(|client| client.blocked.is_some());
        if !waits {
            self.tally.took(spec, took);
            if slow.tracks {
                self.tally.track(spec, took);
            }
        }
        if slow.held_up.is_some() && spec.name != "exec" {
            self.counters.note_delay(
                &self.tunables,
                if spec.flags.contains(Flags::FAST) { "fast-command" } else { "command" },
                took,
                self.clock,
            );
        }
        if slow.entries == 0 || slow.above.is_none_or(|above| took < above) || spec.name == "exec" {
            return; // a transaction's commands are logged individually
        }
        if waits {
            return; // a blocked command is logged once it completes
        }
        self.log_command(
            Excess::Time,
            key,
            (spec, args),
            u64::try_from(took.as_micros()).unwrap_or(u64::MAX),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::table::lookup;

    fn shown_of(command: &str) -> String {
        let words: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
        let spec = lookup(words[0]).unwrap();
        String::from_utf8(shown(spec, Args::new(&words)).join(&b' ')).unwrap()
    }

    #[test]
    fn passwords_are_not_shown() {
        assert_eq!(shown_of("AUTH me secret"), "AUTH (redacted) (redacted)");
        assert_eq!(
            shown_of("HELLO 3 AUTH me secret SETNAME x"),
            "HELLO 3 AUTH (redacted) (redacted) SETNAME x"
        );
        assert_eq!(
            shown_of("CONFIG SET timeout 1 requirepass x"),
            "CONFIG SET timeout 1 requirepass (redacted)"
        );
        assert_eq!(shown_of("KV USERS CHECK x"), "KV USERS (redacted) (redacted)");
        assert_eq!(shown_of("KV CONFIG x"), "KV CONFIG (redacted)");
        assert_eq!(shown_of("SET requirepass x"), "SET requirepass x");
        assert_eq!(shown_of("MIGRATE h 1 k 0 9 AUTH x COPY"), "MIGRATE h 1 k 0 9 AUTH (redacted) COPY");
        assert_eq!(
            shown_of("MIGRATE h 1 k 0 9 COPY AUTH2 me x"),
            "MIGRATE h 1 k 0 9 COPY AUTH2 (redacted) (redacted)"
        );
    }

    #[test]
    fn long_commands_are_shortened() {
        let long = [b'x'; 130];
        let args: Vec<&[u8]> = std::iter::once(&long[..]).chain(std::iter::repeat_n(&b"y"[..], 40)).collect();
        let kept = shortened(&args);
        assert_eq!(kept.len(), MAX_ARGS);
        assert!(kept[0].ends_with(b"x... (2 more bytes)"));
        assert_eq!(kept[31], b"... (10 more arguments)");
        assert_eq!(shortened(&args[..32]).len(), 32);
    }
}

//! `CLIENT LIST` output, and the filters for `CLIENT LIST` and `CLIENT KILL`.

use std::collections::BTreeMap;

use kv_data::command::Args;

use super::Worker;
use super::client::{Client, ClientRef, Phase};
use super::listening::Kind;
use super::serve::Serve;
use crate::wire;

/// A predicate on a client's `CLIENT LIST` line.
#[derive(Clone, Debug)]
enum Condition {
    Ids(Vec<u64>),
    /// A field has this value.
    Equal(String, String),
    /// A numeric field is at least this value.
    AtLeast(&'static str, u64),
    /// The client has all of these flags.
    Flags(String),
    Ip(String),
    Not(Box<Self>),
}

impl Condition {
    fn holds(&self, line: &str) -> bool {
        let field = |name: &str| {
            line.split([' ', '\n'])
                .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
                .unwrap_or_default()
        };
        match self {
            Self::Ids(ids) => field("id").parse().is_ok_and(|id| ids.contains(&id)),
            Self::Equal(name, value) => field(name) == value,
            Self::AtLeast(name, least) => field(name).parse().is_ok_and(|number: u64| number >= *least),
            Self::Flags(flags) => flags.chars().all(|flag| field("flags").contains(flag)),
            Self::Ip(ip) => crate::config::host_and_port(field("addr")).is_some_and(|(host, _)| host == ip),
            Self::Not(condition) => !condition.holds(line),
        }
    }
}

/// Selects the clients that a request applies to.
#[derive(Clone, Debug)]
pub(super) struct Filter(Vec<Condition>);

impl Filter {
    /// Parses the filter in a request from client `me`. `skips_me` is the default for `SKIPME`.
    pub fn parse(args: Args<'_>, me: u64, mut skips_me: bool) -> Result<Self, String> {
        // A repeated option overrides the earlier one, except that IDs accumulate.
        let (mut conditions, mut at) = (BTreeMap::<String, Condition>::new(), 2);
        let number = |at| args.integer(at).ok().and_then(|number| u64::try_from(number).ok());
        while at < args.len() {
            let word = String::from_utf8_lossy(args.at(at)).to_ascii_lowercase();
            let value = String::from_utf8_lossy(args.get(at + 1).ok_or("ERR syntax error")?).into_owned();
            let (name, subscribers) =
                (word.strip_prefix("not-").unwrap_or(&word), Condition::Flags("P".into()));
            at += 2;
            let condition = match (name, value.to_ascii_lowercase().as_str()) {
                ("id", _) => {
                    let mut ids: Vec<_> = (at - 1..args.len()).map_while(number).collect();
                    if ids.is_empty() || ids.contains(&0) {
                        return Err("ERR client-id should be greater than 0".into());
                    }
                    at += ids.len() - 1;
                    if let Some(Condition::Ids(earlier)) = conditions.get(&word) {
                        ids.extend(earlier);
                    }
                    Condition::Ids(ids)
                }
                ("addr" | "laddr" | "user" | "name" | "db" | "lib-name" | "lib-ver", _) => {
                    Condition::Equal(name.into(), value)
                }
                ("ip", _) => Condition::Ip(value),
                ("flags", _) => Condition::Flags(value),
                ("maxage", _) => Condition::AtLeast("age", number(at - 1).ok_or("ERR syntax error")?),
                ("idle", _) => Condition::AtLeast("idle", number(at - 1).ok_or("ERR syntax error")?),
                ("type", "pubsub") => subscribers,
                ("type", "normal") => Condition::Not(subscribers.into()),
                ("type", "master" | "primary" | "replica" | "slave") => Condition::Ids(Vec::new()),
                ("type", _) => {
                    return Err(format!("ERR Unknown client type '{}'", wire::shown(value.as_bytes())));
                }
                ("skipme", answer @ ("yes" | "no")) => {
                    skips_me = answer == "yes";
                    continue;
                }
                _ => return Err("ERR syntax error".into()),
            };
            let condition = if name == word { condition } else { Condition::Not(condition.into()) };
            conditions.insert(word, condition);
        }
        let not_me = skips_me.then(|| Condition::Not(Condition::Ids(vec![me]).into()));
        Ok(Self(conditions.into_values().chain(not_me).collect()))
    }

    /// The worker's matching clients, each with its `CLIENT LIST` line.
    pub fn apply(&self, worker: &Worker) -> Vec<(ClientRef, String)> {
        let is_blocked = |client: &Client| {
            client.busy.as_ref().and_then(|busy| busy.pipeline.front()).is_some_and(|job| job.traits.blocks)
        };
        let clients =
            worker.clients.iter().map(|(_, client)| client).filter(|client| client.phase < Phase::Leaving);
        let lines = clients.map(|client| (client.me, describe(client, is_blocked(client), &worker.hub)));
        lines.filter(|(_, line)| self.0.iter().all(|condition| condition.holds(line))).collect()
    }
}

/// Formats a client's `CLIENT LIST` line.
pub(super) fn describe(client: &Client, is_blocked: bool, hub: &super::hub::Hub) -> String {
    let address =
        |address: std::io::Result<std::net::SocketAddr>| address.map(|it| it.to_string()).unwrap_or_default();
    let seconds = |since: u64| hub.now.saturating_sub(since) / 1_000_000;
    let (extras, identity) = (client.extras.as_deref(), &client.profile.identity);
    let count = |kind| extras.map_or(0, |extras| extras.listening.count(kind));
    let queued =
        extras.and_then(|extras| extras.transaction.as_ref()).map(|transaction| i64::from(transaction.len()));
    let flags = [
        (count(Kind::Monitor) > 0, 'O'),
        (client.has(|extras| extras.listening.is_subscriber()), 'P'),
        (queued.is_some(), 'x'),
        (is_blocked, 'b'),
        (client.has(|extras| extras.tracking.is_some()), 't'),
        (identity.no_touch, 'T'),
    ];
    let flags: String = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, letter)| letter).collect();
    let (name, library, version) =
        client.names.as_deref().map_or(("", "", ""), |it| (&it.name, &it.library, &it.version));
    let omem = client.busy.as_ref().map_or(0, |busy| busy.output.len());
    format!(
        "id={} addr={} laddr={} fd={} name={name} age={} idle={} flags={} db={} sub={} psub={} ssub={} multi={} qbuf=0 qbuf-free=0 argv-mem=0 \
         multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 omem={omem} tot-mem={} events=r cmd={} user={} redir={} resp={} lib-name={library} lib-ver={version} \
         tot-errors={}\n",
        client.me.id,
        address(client.socket.tcp.peer_addr()),
        address(client.socket.tcp.local_addr()),
        std::os::fd::AsRawFd::as_raw_fd(&client.socket.tcp),
        seconds(client.connected),
        seconds(client.active),
        if flags.is_empty() { "N" } else { &flags },
        identity.db,
        count(Kind::Channel),
        count(Kind::Pattern),
        count(Kind::ShardChannel),
        queued.unwrap_or(-1),
        client.charged + size_of::<Client>(),
        client.last_command.and_then(|id| hub.view.table.get(id)).map_or("NULL", |command| &command.name),
        identity.user().escape_ascii().to_string().replace(' ', "\\x20"),
        Serve::redirection(client),
        if identity.resp3 { 3 } else { 2 },
        client.errors,
    )
}

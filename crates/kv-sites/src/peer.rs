//! Requests to a peer site. Its masters are discovered through one configured address, with previously
//! discovered nodes as a fallback.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use kv_crdt::protocol::{Omission, State};
use kv_protocol::backup::orders::Problem;
use kv_protocol::backup::stream::SnapshotStart;
use kv_protocol::sites::{Masters, PIECE, PeerSettings, Restarts, Sizes};
use kv_protocol::users::{DEFAULT, Table};
use kv_tls::{Authorities, Purpose, Servers};
use kv_types::slot::{Slot, SlotSet};
use kv_wire::client::{self, Client, Options};
use kv_wire::{Command, Reply};
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::Link;
use crate::error::{Error, Result};
use crate::local::json;
use crate::lock;
use crate::masters::MasterState;

/// The reasons of the errors for credentials that the peer rejects, and for a Secret that cannot be used.
const REFUSED_CREDENTIALS: &str = "PeerRefusesLogin";
const INVALID_SECRET: &str = "InvalidSecret";

/// Whether a request failed because of this site's credentials.
pub(crate) fn is_credential_error(reason: &str) -> bool {
    [REFUSED_CREDENTIALS, INVALID_SECRET].contains(&reason)
}

/// Timeout for connecting and for short replies.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for pieces of a stream or snapshot, allowing for a slow network.
const TRANSFER: Duration = Duration::from_secs(10);

/// Timeout for slot copies and chunks. An earlier release sends a slot of any size in a single reply.
const LONGEST_TRANSFER: Duration = Duration::from_secs(60);

/// Maximum reply size, for example of a slot copy. Equal to a node's default maximum argument length.
const MAX_REPLY_BYTES: usize = 512 << 20;

/// Poll intervals when a master has no more confirmed data: right after writes, and when idle.
pub(crate) const PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(50));

/// Number of pipelined requests. With a 100 ms round trip, this allows 20 MB/s per shard.
pub(crate) const IN_FLIGHT: usize = 8;

/// Master discovery intervals: the normal one, and the minimum while a master is failing.
const PERIODS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(200));

/// Number of nodes queried concurrently during master discovery.
const MAX_QUERIES: usize = 8;

type Address = (String, u16);

/// The other site.
pub(crate) struct Peer {
    pub settings: PeerSettings,
    masters: Mutex<Arc<Masters>>,
    /// The error from the last master discovery, if it failed.
    failure: Mutex<Option<Problem>>,
    doubt: Notify,
}

impl Peer {
    pub(crate) fn new(settings: PeerSettings) -> Self {
        Self { settings, masters: Mutex::default(), failure: Mutex::default(), doubt: Notify::new() }
    }

    fn masters(&self) -> Arc<Masters> {
        Arc::clone(&lock(&self.masters))
    }

    pub(crate) fn shards(&self) -> BTreeSet<u16> {
        self.masters().masters.keys().copied().collect()
    }

    pub(crate) fn failure(&self) -> Option<Error> {
        lock(&self.failure).clone().map(Error::Sites)
    }

    fn error(&self, reason: &str, words: impl Display) -> Error {
        Error::Sites(Problem {
            reason: reason.to_owned(),
            message: format!("the site {} {words}", self.settings.name),
        })
    }

    pub(crate) fn unreachable(&self, why: impl Display) -> Error {
        self.error("PeerUnreachable", format_args!("cannot be read: {why}"))
    }

    /// Turns a client error for the given address into a user-facing error.
    fn explain(&self, (host, port): &Address, error: &client::Error) -> Error {
        let refusal = if let client::Error::Refused(text) = error { text.as_str() } else { "" };
        match refusal.split(' ').next().unwrap_or_default() {
            "WRONGPASS" | "NOAUTH" => self.error(
                REFUSED_CREDENTIALS,
                "rejected the credentials; correct the Secret in spec.sites.peers",
            ),
            "NOPERM" => self.error(
                REFUSED_CREDENTIALS,
                "does not allow the user in spec.sites.peers to run SITESYNC; grant it +sitesync",
            ),
            "NOSITES" => {
                self.error("PeerHasNoSites", "does not have spec.sites set; configure it at that site")
            }
            "WRONGMODE" => {
                self.error("ModeDiffers", "has a different spec.sites.mode; all sites must use the same mode")
            }
            "NOPEER" => {
                self.error("PeersDiffer", "does not have this site in spec.sites.peers; add it there")
            }
            _ if refusal.starts_with("ERR syntax error") => {
                self.error("PeerTooOld", "does not support this mode; update its spec.image")
            }
            _ if refusal.starts_with("ERR unknown command") => self.error(
                "PeerTooOld",
                "does not support SITESYNC; update its spec.image to a release that supports spec.sites",
            ),
            _ => self.unreachable(format_args!(
                "{host}:{port}: {}",
                error.to_string().chars().take(300).collect::<String>()
            )),
        }
    }

    /// The client certificate in the Secret named by `secretRef`, if it has one.
    fn certificate(&self) -> Result<Option<CertifiedKey>> {
        let entry = |name: &str| std::fs::read(self.settings.secret_dir.join(name));
        let unusable = |why: &dyn Display| {
            let what = "needs a matching tls.crt and tls.key in the Secret named by secretRef";
            self.error(INVALID_SECRET, format_args!("{what}: {why}"))
        };
        let certificate = match entry("tls.crt") {
            Err(why) if why.kind() == ErrorKind::NotFound => return Ok(None),
            file => file.and_then(|file| kv_tls::text(&file)).map_err(|why| unusable(&why))?,
        };
        let key = entry("tls.key").and_then(|file| kv_tls::text(&file)).map_err(|why| unusable(&why))?;
        kv_tls::key_pair(&certificate, &key).map(Some).map_err(|why| unusable(&why))
    }

    /// Builds the TLS configuration. Like the password, the files are reread for every connection.
    fn tls(&self) -> Result<Option<(Arc<ClientConfig>, ServerName<'static>)>> {
        let Some(path) = &self.settings.ca_file else { return Ok(None) };
        let wrong = |why: &dyn Display| {
            self.error(
                INVALID_SECRET,
                format_args!("cannot be verified with ca.crt from the Secret in caSecretRef: {why}"),
            )
        };
        let file = std::fs::read(path).map_err(|why| wrong(&why))?;
        let trusted = Authorities::read(&file, Purpose::Servers).map_err(|why| wrong(&why))?;
        let builder = ClientConfig::builder_with_provider(Arc::new(kv_tls::provider()))
            .with_safe_default_protocol_versions();
        let verifier = Arc::new(Servers::by_name(trusted));
        let config =
            builder.map_err(|why| wrong(&why))?.dangerous().with_custom_certificate_verifier(verifier);
        let name = ServerName::try_from(self.settings.host.clone()).map_err(|why| wrong(&why))?;
        let config = match self.certificate()? {
            Some(pair) => config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair))),
            None => config.with_no_client_auth(),
        };
        Ok(Some((Arc::new(config), name)))
    }

    async fn connect(&self, address: &Address) -> Result<Client> {
        let entry = |name: &str| std::fs::read(self.settings.secret_dir.join(name));
        let lacks = |why| {
            self.error(
                INVALID_SECRET,
                format_args!("needs a password entry in the Secret named by secretRef: {why}"),
            )
        };
        let tls = self.tls()?;
        // The peer can take the user from the client certificate.
        let has_certificate =
            tls.as_ref().is_some_and(|(config, _)| config.client_auth_cert_resolver.has_certs());
        let password = match entry("password") {
            Err(why) if why.kind() == ErrorKind::NotFound && has_certificate => None,
            file => Some(kv_tls::binary_password(&file.map_err(lacks)?)),
        };
        let user =
            entry("username").and_then(|file| kv_tls::password(&file)).unwrap_or_else(|_| DEFAULT.to_owned());
        let options = Options { tls, timeout: TIMEOUT, most_bytes: MAX_REPLY_BYTES };
        let failed = |error| self.explain(address, &error);
        let client = Client::connect((address.0.as_str(), address.1), options).await.map_err(failed)?;
        if let Some(password) = password {
            client.log_in(&user, &password, TIMEOUT).await.map_err(failed)?;
        }
        Ok(client)
    }

    fn parse<T: DeserializeOwned>(&self, json: &[u8]) -> Result<T> {
        // Drop the parser's error, which may quote sensitive input such as ACL users.
        serde_json::from_slice(json).map_err(|_| self.unreachable("its reply cannot be parsed"))
    }

    async fn query_masters(&self, address: &Address, client: &Client) -> Result<()> {
        let reply = client.call(&Command::new("SITESYNC MASTERS").finish(), TIMEOUT).await;
        let masters: Masters =
            self.parse(reply.map_err(|error| self.explain(address, &error))?.value().bytes())?;
        if masters.masters.is_empty() {
            return Err(self.unreachable("its node does not know of any master yet"));
        }
        *lock(&self.masters) = Arc::new(masters);
        Ok(())
    }

    /// Tries the address from the spec, then previously discovered nodes. If all fail, returns the error for
    /// the spec's address.
    async fn search(&self) -> Result<(Address, Client)> {
        let query = async |address: Address| {
            let client = self.connect(&address).await?;
            self.query_masters(&address, &client).await.map(|()| (address, client))
        };
        let failure = match query((self.settings.host.clone(), self.settings.port)).await {
            Ok(found) => return Ok(found),
            Err(failure) => failure,
        };
        let known = self.masters();
        let mut others: Vec<_> = known.masters.values().chain(&known.others).cloned().collect();
        fastrand::shuffle(&mut others);
        others.truncate(MAX_QUERIES);
        let mut answers = FuturesUnordered::new();
        others.into_iter().for_each(|address| answers.push(query(address)));
        while let Some(answer) = answers.next().await {
            if answer.is_ok() {
                return answer;
            }
        }
        Err(failure)
    }

    /// Keeps the list of masters up to date. Never returns.
    pub(crate) async fn follow_masters(&self) {
        let mut line: Option<(Address, Client)> = None;
        loop {
            let is_known = match &line {
                Some((address, client)) => self.query_masters(address, client).await.is_ok(),
                None => false,
            };
            if !is_known {
                let found = self.search().await;
                *lock(&self.failure) = found.as_ref().err().map(Error::problem);
                line = found.ok();
            }
            sleep(PERIODS.1).await;
            // The queried node may be partitioned from its cluster and report stale masters.
            if timeout(PERIODS.0, self.doubt.notified()).await.is_ok() && fastrand::u8(..8) == 0 {
                line = None;
            }
        }
    }
}

/// The decompressed size of a reply's payload.
pub(crate) fn unpacked_length(reply: &Reply) -> usize {
    let length = zstd::zstd_safe::get_frame_content_size(reply.value().at(1).bytes()).ok().flatten();
    length.map_or(MAX_REPLY_BYTES, |length| usize::try_from(length).unwrap_or(usize::MAX))
}

/// A connection to the current master of a peer shard.
pub(crate) struct PeerMaster {
    link: Arc<Link>,
    shard: u16,
    line: Option<(Address, Client)>,
}

impl PeerMaster {
    pub(crate) fn new(link: Arc<Link>, shard: u16) -> Self {
        Self { link, shard, line: None }
    }

    /// False before the first request and after a failed request.
    pub(crate) fn is_connected(&self) -> bool {
        self.line.is_some()
    }

    fn command(&self, word: &str) -> Command {
        let mut command = Command::new("SITESYNC");
        command.arg(word).arg(&self.link.peer.masters().uid.0).arg(self.shard);
        command
    }

    /// Like `command`, but also passes the name of the requesting site.
    fn command_of(&self, word: &str, site: &str) -> Command {
        let mut command = self.command(word);
        command.arg(site);
        command
    }

    /// Pipelines the commands. Returns the replies that precede the first failure, or an error if the first
    /// command fails.
    async fn call_all(&mut self, commands: &[Command], limit: Duration) -> Result<Vec<Reply>> {
        self.pipeline(commands, limit, false).await
    }

    /// Like `call_all`, but any failure is an error if `needs_all` is set.
    async fn pipeline(
        &mut self,
        commands: &[Command],
        limit: Duration,
        needs_all: bool,
    ) -> Result<Vec<Reply>> {
        let peer = &self.link.peer;
        let address = peer.masters().masters.get(&self.shard).cloned();
        let address =
            address.ok_or_else(|| peer.unreachable(format_args!("shard {} has no address", self.shard)))?;
        let client = match self.line.take() {
            Some((known, client)) if known == address => client,
            _ => peer.connect(&address).await.inspect_err(|_| peer.doubt.notify_one())?,
        };
        let requests: Vec<_> = commands.iter().map(Command::finish).collect();
        let mut replies = Vec::new();
        for answer in join_all(requests.iter().map(|request| client.call(request, limit))).await {
            match answer {
                Ok(reply) => replies.push(reply),
                Err(error) if needs_all || replies.is_empty() => {
                    peer.doubt.notify_one();
                    return Err(peer.explain(&address, &error));
                }
                Err(_) => break,
            }
        }
        self.line = Some((address, client));
        Ok(replies)
    }

    async fn call(&mut self, command: Command, limit: Duration) -> Result<Vec<u8>> {
        let replies = self.call_all(&[command], limit).await?;
        Ok(replies.first().map(|reply| reply.value().bytes().to_vec()).unwrap_or_default())
    }

    async fn query<T: DeserializeOwned>(&mut self, command: Command, limit: Duration) -> Result<T> {
        let json = self.call(command, limit).await?;
        self.link.peer.parse(&json)
    }

    pub(crate) async fn status<T: MasterState>(&mut self) -> Result<T> {
        self.query(self.command(T::SUBCOMMAND), TIMEOUT).await
    }

    /// Fails with the reason `PeerTooOld` if the master's release has only the earlier active-active rules.
    pub(crate) async fn check_upgraded(&mut self) -> Result<()> {
        self.call(self.command("UPGRADED"), TIMEOUT).await.map(drop)
    }

    /// Returns no restarts if the master's release does not record them.
    pub(crate) async fn restarts(&mut self) -> Result<Restarts> {
        match self.query(self.command("RESTARTS"), TIMEOUT).await {
            Err(error) if error.problem().reason == "PeerTooOld" => Ok(Restarts::default()),
            outcome => outcome,
        }
    }

    /// Returns `None` if the master's release does not report slot sizes.
    pub(crate) async fn sizes(&mut self) -> Result<Option<Sizes>> {
        match self.query(self.command("SIZES"), TRANSFER).await {
            Err(error) if error.problem().reason == "PeerTooOld" => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    pub(crate) async fn libraries(&mut self) -> Result<Vec<u8>> {
        self.call(self.command("LIBRARIES"), TRANSFER).await
    }

    /// Asks the master to start or stop describing the effects of cross-slot commands.
    pub(crate) async fn request_effects(&mut self, is_wanted: bool) -> Result<()> {
        let mut command = self.command("EFFECTS");
        command.arg(is_wanted);
        self.call(command, TIMEOUT).await.map(drop)
    }

    pub(crate) async fn users(&mut self) -> Result<Table> {
        self.query(self.command("USERS"), TRANSFER).await
    }

    /// Reads consecutive pieces of the stream, enough to reach `confirmed`. Each piece comes with the
    /// master's state. The master retains its stream from offset `kept`. An active-active site passes its
    /// name, and the writes that it does not want, as `site`.
    pub(crate) async fn read<T: MasterState>(
        &mut self,
        site: Option<(&str, Option<&Omission>)>,
        (replid, offset): (&str, u64),
        kept: u64,
        confirmed: u64,
    ) -> Result<Vec<(T, Vec<u8>)>> {
        let count = (confirmed.saturating_sub(offset) / PIECE as u64 + 1).min(IN_FLIGHT as u64);
        let read = |index: u64| {
            let mut command =
                site.map_or_else(|| self.command("READ"), |(site, _)| self.command_of("UPDATES", site));
            command.arg(replid).arg(offset + index * PIECE as u64).arg(kept);
            if let Some((_, Some(omission))) = site {
                command.bytes(&json(omission));
            }
            command
        };
        let (commands, mut pieces) = ((0..count).map(read).collect::<Vec<_>>(), Vec::new());
        for reply in self.call_all(&commands, if count > 1 { TRANSFER } else { TRANSFER / 2 }).await? {
            let piece = self.unpack(&reply, PIECE)?;
            let is_last = piece.1.len() < PIECE;
            pieces.push(piece);
            if is_last {
                break;
            }
        }
        Ok(pieces)
    }

    /// Decodes a reply into its JSON header and its decompressed payload of at most `max` bytes.
    fn unpack<T: DeserializeOwned>(&self, reply: &Reply, max: usize) -> Result<(T, Vec<u8>)> {
        let (peer, value) = (&self.link.peer, reply.value());
        let packed = value.at(1).bytes();
        // Allocating the maximum size would be wasteful for most replies.
        let room = unpacked_length(reply).min(max);
        let bytes = zstd::bulk::decompress(packed, room).map_err(|why| peer.unreachable(why))?;
        Ok((peer.parse(value.at(0).bytes())?, bytes))
    }

    /// Returns the state of an active-active master, the next slot to request, and commands carrying the
    /// contexts of a range of slots starting at `first`.
    pub(crate) async fn contexts(
        &mut self,
        site: &str,
        first: Slot,
    ) -> Result<((State, Option<Slot>), Vec<u8>)> {
        let mut command = self.command_of("CONTEXTS", site);
        command.arg(first);
        let replies = self.call_all(&[command], TRANSFER).await?;
        let reply =
            replies.first().ok_or_else(|| self.link.peer.unreachable("the site is not responding"))?;
        self.unpack(reply, MAX_REPLY_BYTES)
    }

    /// Sends `COPY` or `COPYSMALL` requests, whose replies [`PeerMaster::unpack_copies`] decodes. Only the first
    /// request is guaranteed a reply.
    pub(crate) async fn copies(&mut self, word: &str, site: &str, wanted: &[Vec<u8>]) -> Result<Vec<Reply>> {
        let copy = |wanted: &Vec<u8>| {
            let mut command = self.command_of(word, site);
            command.bytes(wanted);
            command
        };
        let commands: Vec<_> = wanted.iter().map(copy).collect();
        self.call_all(&commands, LONGEST_TRANSFER).await
    }

    /// Like [`PeerMaster::copies`], for the requests of the chunked merge `id`.
    pub(crate) async fn chunks(&mut self, site: &str, id: u64, requests: &[Vec<u8>]) -> Result<Vec<Reply>> {
        let chunk = |request: &Vec<u8>| {
            let mut command = self.command_of("CHUNK", site);
            command.arg(id).bytes(request);
            command
        };
        let commands: Vec<_> = requests.iter().map(chunk).collect();
        let is_end = requests.iter().all(Vec::is_empty);
        self.pipeline(&commands, if is_end { TIMEOUT } else { LONGEST_TRANSFER }, true).await
    }

    /// The header of a reply, and its slot copies or chunk.
    pub(crate) fn unpack_copies<T: DeserializeOwned>(&self, reply: &Reply) -> Result<(T, Vec<u8>)> {
        if unpacked_length(reply) > MAX_REPLY_BYTES {
            let max = MAX_REPLY_BYTES >> 20;
            return Err(self.link.peer.unreachable(format_args!(
                "a slot copy is larger than {max} MB; update spec.image at all sites"
            )));
        }
        self.unpack(reply, MAX_REPLY_BYTES)
    }

    pub(crate) async fn begin_snapshot(&mut self, slots: &SlotSet) -> Result<SnapshotStart> {
        let mut command = self.command("SNAPSHOT");
        command.bytes(&json(slots));
        self.query(command, TIMEOUT).await
    }

    /// Fetches the next part of a snapshot. Returns whether it is the last one, and its compressed bytes.
    pub(crate) async fn next_of_snapshot(&mut self, id: &str) -> Result<(bool, Vec<u8>)> {
        let next = |_| {
            let mut command = self.command("NEXT");
            command.arg(id);
            command
        };
        let (commands, mut bytes) = ((0..IN_FLIGHT).map(next).collect::<Vec<_>>(), Vec::new());
        let replies = self.call_all(&commands, TRANSFER).await?;
        for value in replies.iter().map(Reply::value) {
            bytes.extend_from_slice(value.at(1).bytes());
            if value.at(0).integer() == Some(1) {
                return Ok((true, bytes));
            }
        }
        match replies.len() {
            IN_FLIGHT => Ok((false, bytes)),
            _ => Err(self
                .link
                .peer
                .unreachable(format_args!("the snapshot of shard {} was interrupted", self.shard))),
        }
    }
}

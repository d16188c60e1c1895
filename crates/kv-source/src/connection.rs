//! A blocking connection whose replies can be read whole, or piece by piece if they may be large.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use kv_archive::Address;
use kv_wire::blocking::{dial, read_reply};
use kv_wire::{Reply, Value};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConnection, StreamOwned};

use crate::{Access, Error, Info, Result};

/// The largest reply, or element of a collection, that is held in memory.
pub const MAX_ELEMENT: usize = 64 << 20;

const MAX_LINE: u64 = 64 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Long enough for a server to serialize a large key.
const TIMEOUT: Duration = Duration::from_secs(30);

trait Socket: Read + Write + Send {}
impl<T: Read + Write + Send> Socket for T {}

/// The first line of a RESP2 reply.
#[derive(Debug, PartialEq, Eq)]
pub enum Header {
    Nil,
    Status(String),
    Integer(i64),
    Bulk(usize),
    Array(usize),
}

/// After any error other than [`Error::Refused`], the connection must be discarded.
pub struct Connection {
    pub address: Address,
    socket: BufReader<Box<dyn Socket>>,
    /// `None` for a replay.
    tcp: Option<TcpStream>,
    requests: Vec<u8>,
    line: Vec<u8>,
    received: u64,
    db: u64,
}

impl Connection {
    fn new(address: Address, socket: Box<dyn Socket>, tcp: Option<TcpStream>) -> Self {
        let socket = BufReader::with_capacity(64 << 10, socket);
        Self { address, socket, tcp, requests: Vec::new(), line: Vec::new(), received: 0, db: 0 }
    }

    /// Returns a connection for tests and fuzzers, which receives `replies` and discards its requests.
    pub fn replay(replies: &[u8]) -> Self {
        Self::new(Address::default(), Box::new(io::Cursor::new(replies.to_vec())), None)
    }

    /// Connects and authenticates.
    pub fn open(address: &Address, access: &Access) -> Result<Self> {
        let failed = |cause| Error::Io { server: address.clone(), cause };
        let tcp = dial(&[(address.host.clone(), address.port)], None, CONNECT_TIMEOUT)?.0;
        let options = tcp.set_read_timeout(Some(TIMEOUT)).and(tcp.set_write_timeout(Some(TIMEOUT)));
        let plain = options.and(tcp.set_nodelay(true)).and(tcp.try_clone()).map_err(failed)?;
        let socket: Box<dyn Socket> = match access.tls.clone() {
            None => Box::new(plain),
            Some(config) => {
                let name = ServerName::try_from(address.host.clone())
                    .map_err(|error| Error::Tls(error.to_string()))?;
                let session =
                    ClientConnection::new(config, name).map_err(|error| Error::Tls(error.to_string()))?;
                Box::new(StreamOwned::new(session, plain))
            }
        };
        let mut connection = Self::new(address.clone(), socket, Some(tcp));
        if let Some(password) = &access.password {
            let user = access.username.iter().map(String::as_bytes);
            let words: Vec<_> = [&b"AUTH"[..]].into_iter().chain(user).chain([&password[..]]).collect();
            connection.call(&words).map_err(|error| match error {
                // The rest of the message may repeat the request.
                Error::Refused { server, message } => Error::Authentication {
                    server,
                    message: message.split([',', '\'', '`']).take(1).collect(),
                },
                error => error,
            })?;
        }
        Ok(connection)
    }

    pub fn failed(&self, cause: io::Error) -> Error {
        let cause = match cause.kind() {
            ErrorKind::WouldBlock => ErrorKind::TimedOut.into(),
            _ => kv_tls::explained(cause),
        };
        Error::Io { server: self.address.clone(), cause }
    }

    pub fn unexpected(&self) -> Error {
        Error::Protocol(self.address.clone())
    }

    fn refused(&self, message: &[u8]) -> Error {
        let message = String::from_utf8_lossy(message.get(..300).unwrap_or(message)).into_owned();
        match message.starts_with("NOAUTH") {
            true => Error::Authentication { server: self.address.clone(), message },
            false => Error::Refused { server: self.address.clone(), message },
        }
    }

    /// The number of bytes read so far.
    pub const fn received(&self) -> u64 {
        self.received
    }

    /// The number of bytes in requests that have not been sent.
    pub const fn queued(&self) -> usize {
        self.requests.len()
    }

    /// Queues a request. It is sent before the next read.
    pub fn push(&mut self, words: &[&[u8]]) {
        self.push_length(b'*', words.len());
        for word in words {
            self.push_length(b'$', word.len());
            self.requests.extend_from_slice(word);
            self.requests.extend_from_slice(b"\r\n");
        }
    }

    fn push_length(&mut self, kind: u8, length: usize) {
        self.requests.push(kind);
        self.requests.extend_from_slice(itoa::Buffer::new().format(length).as_bytes());
        self.requests.extend_from_slice(b"\r\n");
    }

    /// Reads a whole reply. An error reply becomes [`Error::Refused`].
    pub fn reply(&mut self) -> Result<Reply> {
        let reply = read_reply(self, MAX_ELEMENT).map_err(|error| self.failed(error))?;
        match reply.0.strip_prefix(b"-") {
            Some(message) => Err(self.refused(message.trim_ascii_end())),
            None => Ok(reply),
        }
    }

    pub fn call(&mut self, words: &[&[u8]]) -> Result<Reply> {
        self.push(words);
        self.reply()
    }

    /// Sends the words of `line`, and returns the reply or the server's error message. Fails if the server is
    /// temporarily unable to tell whether it permits the request.
    pub fn attempt(&mut self, line: &str) -> Result<std::result::Result<Reply, String>> {
        const TEMPORARY: [&str; 5] = ["LOADING", "BUSY", "CLUSTERDOWN", "MASTERDOWN", "NOMASTERLINK"];
        match self.call(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()) {
            Err(Error::Refused { message, .. })
                if !TEMPORARY.iter().any(|code| message.starts_with(code)) =>
            {
                Ok(Err(message))
            }
            outcome => outcome.map(Ok),
        }
    }

    /// Returns one section of `INFO`, or the default sections if `section` is empty.
    pub fn info(&mut self, section: &str) -> Result<Info> {
        let words: Vec<_> =
            ["INFO", section].into_iter().filter(|word| !word.is_empty()).map(str::as_bytes).collect();
        Ok(Info::new(self.call(&words)?.value().bytes()))
    }

    /// Returns the default sections of `INFO`, and the command statistics if the server provides them.
    pub fn statistics(&mut self) -> Result<Info> {
        let mut info = self.info("")?;
        if info.calls().next().is_none()
            && let Ok(reply) = self.attempt("INFO commandstats")?
        {
            info.extend(reply.value().bytes());
        }
        Ok(info)
    }

    /// Selects a database. No reply may be pending.
    pub fn select(&mut self, db: u64) -> Result<()> {
        if db != self.db {
            self.call(&[b"SELECT", db.to_string().as_bytes()])?;
            self.db = db;
        }
        Ok(())
    }

    /// Returns the next keys of a scan. `cursor` is empty at the beginning, and becomes empty at the end.
    pub fn scan(&mut self, cursor: &mut Vec<u8>, options: &[&[u8]]) -> Result<Vec<Vec<u8>>> {
        let from = if cursor.is_empty() { &b"0"[..] } else { cursor.as_slice() };
        let reply = self.call(&[&[&b"SCAN"[..], from, b"COUNT", b"1000"][..], options].concat())?;
        let value = reply.value();
        let [Value::Text(next), keys] = value.items() else { return Err(self.unexpected()) };
        *cursor = if *next == b"0" { Vec::new() } else { next.to_vec() };
        Ok(keys.items().iter().map(|key| key.bytes().to_vec()).collect())
    }

    /// Returns the reply to `TYPE` for each key, or `None` if another node of the cluster serves the key.
    pub fn types(&mut self, db: u64, keys: &[Vec<u8>]) -> Result<Vec<Option<String>>> {
        self.select(db)?;
        keys.iter().for_each(|key| self.push(&[b"TYPE", key]));
        let read = |_| match self.header() {
            Ok(Header::Status(name)) => Ok(Some(name)),
            Err(Error::Refused { message, .. }) if message.starts_with("MOVED") => Ok(None),
            Ok(_) => Err(self.unexpected()),
            Err(error) => Err(error),
        };
        keys.iter().map(read).collect()
    }

    /// Like [`Self::types`], but returns only the types of keys that exist. The server need not have the database.
    pub fn existing_types(&mut self, db: u64, keys: &[Vec<u8>]) -> Result<Vec<Option<String>>> {
        if db != 0 && !self.info("keyspace")?.databases().contains(&db) {
            return Ok(vec![None; keys.len()]);
        }
        Ok(self.types(db, keys)?.into_iter().map(|name| name.filter(|name| name != "none")).collect())
    }

    /// Reads a line without its terminator.
    pub fn line(&mut self) -> Result<&[u8]> {
        let mut line = std::mem::take(&mut self.line);
        line.clear();
        self.by_ref().take(MAX_LINE).read_until(b'\n', &mut line).map_err(|error| self.failed(error))?;
        self.line = line;
        match self.line.as_slice() {
            [b'-', message @ .., b'\r', b'\n'] => Err(self.refused(message)),
            [text @ .., b'\r', b'\n'] | [text @ .., b'\n'] => Ok(text),
            _ => Err(self.failed(ErrorKind::UnexpectedEof.into())),
        }
    }

    /// Reads the beginning of a reply. The caller must then read the contents of a string or array.
    pub fn header(&mut self) -> Result<Header> {
        fn number<T: std::str::FromStr>(digits: &[u8]) -> Option<T> {
            str::from_utf8(digits).ok()?.parse().ok()
        }
        let header = match self.line()? {
            b"$-1" | b"*-1" => Some(Header::Nil),
            [b'+', text @ ..] => Some(Header::Status(String::from_utf8_lossy(text).into_owned())),
            [b':', digits @ ..] => number(digits).map(Header::Integer),
            [b'$', digits @ ..] => number(digits).map(Header::Bulk),
            [b'*', digits @ ..] => number(digits).map(Header::Array),
            _ => None,
        };
        header.ok_or_else(|| self.unexpected())
    }

    /// Reads the header of an array. Nil counts as empty.
    pub fn array(&mut self) -> Result<usize> {
        match self.header()? {
            Header::Array(count) => Ok(count),
            Header::Nil => Ok(0),
            _ => Err(self.unexpected()),
        }
    }

    /// Reads the header of a string, and returns its length or `None` for nil.
    pub fn bulk(&mut self) -> Result<Option<usize>> {
        match self.header()? {
            Header::Bulk(length) => Ok(Some(length)),
            Header::Nil => Ok(None),
            _ => Err(self.unexpected()),
        }
    }

    pub fn integer(&mut self) -> Result<i64> {
        if let Header::Integer(number) = self.header()? { Ok(number) } else { Err(self.unexpected()) }
    }

    /// Reads the contents of a string whose header has been read, and passes them to `visit` in parts.
    pub fn contents(&mut self, mut length: usize, mut visit: impl FnMut(&[u8])) -> Result<()> {
        while length > 0 {
            let part = match self.fill_buf() {
                Ok([]) => return Err(self.failed(ErrorKind::UnexpectedEof.into())),
                Ok(ready) => ready.get(..length).unwrap_or(ready),
                Err(error) => return Err(self.failed(error)),
            };
            visit(part);
            let count = part.len();
            self.consume(count);
            length -= count;
        }
        if self.line()?.is_empty() { Ok(()) } else { Err(self.unexpected()) }
    }

    /// Whether received bytes are waiting to be read.
    pub fn has_input(&self) -> bool {
        !self.socket.buffer().is_empty()
    }

    /// Sends the queued requests, and returns whether a read would make progress within `limit`.
    pub fn poll(&mut self, limit: Duration) -> Result<bool> {
        self.send().and(self.set_timeout(limit)).map_err(|error| self.failed(error))?;
        let outcome = match self.fill_buf() {
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => Ok(false),
            outcome => outcome.map(|_| true),
        };
        self.set_timeout(TIMEOUT).and(outcome).map_err(|error| self.failed(error))
    }

    /// Sends the queued requests.
    pub fn flush(&mut self) -> Result<()> {
        self.send().map_err(|error| self.failed(error))
    }

    fn set_timeout(&self, limit: Duration) -> io::Result<()> {
        self.tcp.as_ref().map_or(Ok(()), |tcp| tcp.set_read_timeout(Some(limit)))
    }

    fn send(&mut self) -> io::Result<()> {
        if !self.requests.is_empty() && self.tcp.is_some() {
            self.socket.get_mut().write_all(&self.requests)?;
            self.socket.get_mut().flush()?;
        }
        self.requests.clear();
        Ok(())
    }
}

impl Read for Connection {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(out)?;
        self.consume(count);
        Ok(count)
    }
}

impl BufRead for Connection {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.send()?;
        loop {
            match self.socket.fill_buf() {
                Ok(_) => return Ok(self.socket.buffer()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn consume(&mut self, count: usize) {
        self.received += count as u64;
        self.socket.consume(count);
    }
}

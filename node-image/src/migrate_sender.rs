//! Sends keys to other servers for `MIGRATE`. Each target has its own thread, so only the
//! requesting client waits for the network. The thread reuses its connection for later batches of keys
//! (*parcels*).

use std::io;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use crate::outside::{self, Address, Connection, OutsideError, connect};

/// A batch of keys to migrate.
#[derive(Debug)]
pub struct Parcel {
    /// Identifies the batch in its [`Receipt`].
    pub id: u64,
    /// Credentials for the target, if it requires any.
    pub login: Option<outside::Login>,
    /// The certificates to use if the target requires TLS.
    pub tls: Option<crate::tls::Identity>,
    /// The target's database.
    pub db: u64,
    /// Timeout for connecting and for each read and write.
    pub timeout: Duration,
    /// The encoded requests, one per key.
    pub requests: Vec<u8>,
    /// Number of requests.
    pub count: usize,
}

/// The result of sending a batch.
#[derive(Debug)]
pub struct Receipt {
    /// The batch id.
    pub id: u64,
    /// Whether the target accepted each key, in request order. Keys whose outcome is unknown are omitted.
    pub taken: Vec<bool>,
    /// The error for the client, if anything failed.
    pub error: Option<String>,
}

/// Handle to the thread that sends batches to one target. When it is dropped, the thread finishes the queued
/// batches and exits.
#[derive(Debug)]
pub struct MigrateSender(Sender<Parcel>);

impl MigrateSender {
    /// Spawns the thread, which calls `notify` with the result of each batch.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(address: (String, u16), notify: impl Fn(Receipt) + Send + 'static) -> io::Result<Self> {
        let (sender, parcels) = mpsc::channel();
        let run = move || Thread { address, line: None }.run(&parcels, &notify);
        thread::Builder::new().name("kv-migrate".into()).stack_size(256 * 1024).spawn(run)?;
        Ok(Self(sender))
    }

    /// Queues a batch.
    pub fn send(&self, parcel: Parcel) {
        let _ = self.0.send(parcel); // the thread outlives this handle
    }
}

/// A connection with its current credentials and selected database.
struct Line {
    connection: Connection,
    login: Option<outside::Login>,
    db: u64,
}

struct Thread {
    address: (String, u16),
    line: Option<Line>,
}

/// Why a transfer failed. The messages match those of Redis.
enum Failure {
    /// No key was accepted, possibly because the cached connection had been closed. Retrying on a new
    /// connection may succeed.
    Stale(&'static str),
    Broken(&'static str),
    Refused(String),
}

const CONNECTING: &str = "IOERR error or timeout connecting to the client";
const WRITING: &str = "IOERR error or timeout writing to target instance";
const READING: &str = "IOERR error or timeout reading to target instance";

impl From<OutsideError> for Failure {
    fn from(error: OutsideError) -> Self {
        use io::ErrorKind::{TimedOut, UnexpectedEof};
        match error {
            OutsideError::Unreachable(error) if error.kind() == TimedOut => Self::Broken(CONNECTING),
            OutsideError::Unreachable(_) => Self::Broken(WRITING),
            OutsideError::Unsent(_) => Self::Stale(WRITING),
            OutsideError::Unanswered(error) if error.kind() == UnexpectedEof => Self::Stale(READING),
            OutsideError::Unanswered(_) | OutsideError::Unexpected(_) => Self::Broken(READING),
            OutsideError::Refused(answer) => Self::Refused(answer),
        }
    }
}

impl Thread {
    fn run(mut self, parcels: &Receiver<Parcel>, notify: &dyn Fn(Receipt)) {
        while let Ok(parcel) = parcels.recv() {
            let mut taken = Vec::new();
            let kept = self.line.is_some();
            let mut outcome = self.carry(&parcel, &mut taken);
            if kept && matches!(outcome, Err(Failure::Stale(_))) {
                self.line = None;
                outcome = self.carry(&parcel, &mut taken);
            }
            let error = match outcome {
                Ok(refused) => refused.map(error_text),
                Err(Failure::Stale(text) | Failure::Broken(text)) => {
                    self.line = None;
                    Some(text.to_owned())
                }
                Err(Failure::Refused(text)) => {
                    self.line = None;
                    Some(error_text(text))
                }
            };
            notify(Receipt { id: parcel.id, taken, error });
        }
    }

    /// Sends all keys and records which were accepted. Returns the target's first error reply, if any.
    fn carry(&mut self, parcel: &Parcel, taken: &mut Vec<bool>) -> Result<Option<String>, Failure> {
        let line = self.line_for(parcel)?;
        line.connection.send(&parcel.requests)?;
        let mut refused = None;
        for _ in 0..parcel.count {
            match line.connection.reply() {
                Ok(_) => taken.push(true),
                Err(OutsideError::Refused(answer)) => {
                    taken.push(false);
                    refused.get_or_insert(answer);
                }
                Err(error) if taken.is_empty() => return Err(error.into()),
                Err(_) => return Err(Failure::Broken(READING)),
            }
        }
        Ok(refused)
    }

    /// Returns an authenticated connection to the target with the database selected.
    fn line_for(&mut self, parcel: &Parcel) -> Result<&mut Line, Failure> {
        let present = self.line.take().filter(|line| line.login == parcel.login);
        let mut line = match present {
            Some(mut line) => {
                // Authenticate again, because the target's password may have changed.
                if let Some(login) = &line.login {
                    line.connection.set_timeout(parcel.timeout).map_err(|_| Failure::Broken(CONNECTING))?;
                    line.connection.call(&login.words())?;
                }
                line
            }
            None => {
                let login = parcel.login.clone();
                let address = Address { hosts: vec![self.address.clone()], login, tls: parcel.tls.clone() };
                Line { connection: connect(&address, parcel.timeout)?, login: address.login, db: 0 }
            }
        };
        line.connection.set_timeout(parcel.timeout).map_err(|_| Failure::Broken(CONNECTING))?;
        if line.db != parcel.db {
            line.connection.call(&["SELECT", &parcel.db.to_string()])?;
            line.db = parcel.db;
        }
        Ok(self.line.insert(line))
    }
}

fn error_text(answer: String) -> String {
    format!("ERR Target instance replied with error: {}", answer.trim_start_matches('-'))
}

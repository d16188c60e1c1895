//! Carrying keys to other servers for `MIGRATE`: a thread for each target, so that nobody but the client that asked waits
//! for the network. It keeps its connection for the next keys.

use std::io;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use crate::outside::{self, Address, Connection, OutsideError, connect};

/// Keys on their way.
#[derive(Debug)]
pub struct Parcel {
    /// Names it in the receipt.
    pub id: u64,
    /// The login at the target; `None` if it needs none.
    pub login: Option<outside::Login>,
    /// The certificates for a target that speaks TLS.
    pub tls: Option<crate::tls::Identity>,
    /// The target's database.
    pub db: u64,
    /// How long connecting, and each step of writing and reading, may take.
    pub timeout: Duration,
    /// A request for each key.
    pub requests: Vec<u8>,
    /// How many.
    pub count: usize,
}

/// What became of a parcel.
#[derive(Debug)]
pub struct Receipt {
    /// Which one.
    pub id: u64,
    /// Which of the keys the target has taken, in their order; those of which nothing is known are missing.
    pub taken: Vec<bool>,
    /// What the client is told if not all went well.
    pub error: Option<String>,
}

/// A thread that carries parcels to one target. It ends when this is dropped, after those that it has.
#[derive(Debug)]
pub struct Courier(Sender<Parcel>);

impl Courier {
    /// Starts one; `tell` is called from the thread with what becomes of each parcel.
    ///
    /// # Errors
    /// If no thread can be started.
    pub fn start(address: (String, u16), tell: impl Fn(Receipt) + Send + 'static) -> io::Result<Self> {
        let (sender, parcels) = mpsc::channel();
        let run = move || Thread { address, line: None }.run(&parcels, &tell);
        thread::Builder::new().name("kv-migrate".into()).stack_size(256 * 1024).spawn(run)?;
        Ok(Self(sender))
    }

    /// Has it carry one more.
    pub fn send(&self, parcel: Parcel) {
        let _ = self.0.send(parcel); // the thread lives as long as this does
    }
}

/// A connection, and what was said on it.
struct Line {
    connection: Connection,
    login: Option<outside::Login>,
    db: u64,
}

struct Thread {
    address: (String, u16),
    line: Option<Line>,
}

/// Why keys did not get there, in the words of Redis.
enum Failure {
    /// Nobody took a byte, perhaps since the connection of before was closed: another one may help.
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
    fn run(mut self, parcels: &Receiver<Parcel>, tell: &dyn Fn(Receipt)) {
        while let Ok(parcel) = parcels.recv() {
            let mut taken = Vec::new();
            let kept = self.line.is_some();
            let mut outcome = self.carry(&parcel, &mut taken);
            if kept && matches!(outcome, Err(Failure::Stale(_))) {
                self.line = None;
                outcome = self.carry(&parcel, &mut taken);
            }
            let error = match outcome {
                Ok(refused) => refused.map(told),
                Err(Failure::Stale(text) | Failure::Broken(text)) => {
                    self.line = None;
                    Some(text.to_owned())
                }
                Err(Failure::Refused(text)) => {
                    self.line = None;
                    Some(told(text))
                }
            };
            tell(Receipt { id: parcel.id, taken, error });
        }
    }

    /// Sends all keys, and notes which of them were taken. Returns the first error that the target answered with.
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

    /// A connection to the target, logged in, with the database selected.
    fn line_for(&mut self, parcel: &Parcel) -> Result<&mut Line, Failure> {
        let present = self.line.take().filter(|line| line.login == parcel.login);
        let mut line = match present {
            Some(mut line) => {
                // The target may have another password by now.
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

fn told(answer: String) -> String {
    format!("ERR Target instance replied with error: {}", answer.trim_start_matches('-'))
}

/// A user, unless it is the default one, and a password.
#[deprecated(note = "use `outside::Login`")]
pub type Login = Option<(Option<Vec<u8>>, Vec<u8>)>;

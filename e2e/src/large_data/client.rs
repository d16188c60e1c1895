//! Writes and verifies the dataset through a proxy, without holding it in memory. A third of the data is one
//! hash, a sixth is one key group, and the rest are ordinary strings.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::time::{Duration, Instant};

const HASH: &str = "catalog";

/// The prefix of the key group.
pub const GROUP: &str = "jobs:";

/// A row consists of two hash fields, one key of the group and three other keys, each of this size.
const VALUE_BYTES: usize = 4096;
const ROWS_PER_BATCH: usize = 32;
const POOL_BYTES: usize = 1 << 20;

const WRITE_INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(120);

/// What to do with the dataset.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Action {
    /// Write the rows.
    Fill,
    /// Keep adding rows until standard input is closed.
    Append,
    /// Read the rows, and the hash with a single HGETALL.
    Verify,
}

/// The number of rows in this much data.
#[must_use]
pub fn rows(megabytes: usize) -> usize {
    (megabytes << 20) / (6 * VALUE_BYTES)
}

/// Runs an action on the first `rows` rows, and returns the number of rows afterwards.
///
/// # Errors
/// If a request keeps failing, or a value is missing or wrong.
pub fn run(address: &str, password: Option<&str>, action: Action, mut rows: usize) -> io::Result<usize> {
    let stream = connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut pool = vec![0; POOL_BYTES + VALUE_BYTES];
    fastrand::Rng::with_seed(1).fill(&mut pool);
    let mut client = Client { stream: BufReader::with_capacity(1 << 16, stream), pool };
    if let Some(password) = password {
        client.send(redis::pipe().cmd("AUTH").arg(password))?;
        client.header()?;
    }
    let mut batches =
        (0..rows).step_by(ROWS_PER_BATCH).map(move |first| first..rows.min(first + ROWS_PER_BATCH));
    match action {
        Action::Fill => batches.try_for_each(|batch| client.write(batch))?,
        Action::Append => {
            let input = std::thread::spawn(|| io::copy(&mut io::stdin(), &mut io::sink()));
            while !input.is_finished() {
                client.write(rows..rows + 1)?;
                rows += 1;
                std::thread::sleep(WRITE_INTERVAL);
            }
        }
        Action::Verify => {
            client.verify_hash(2 * rows)?;
            batches.try_for_each(|batch| client.verify_strings(batch))?;
        }
    }
    Ok(rows)
}

/// Connects, and retries because a Service routes to a proxy only some time after the proxy has become ready.
fn connect(address: &str) -> io::Result<TcpStream> {
    let started = Instant::now();
    loop {
        match TcpStream::connect(address) {
            Err(_) if started.elapsed() < TIMEOUT => std::thread::sleep(WRITE_INTERVAL),
            result => return result,
        }
    }
}

/// The string keys of some rows, each with the number of its value.
fn strings(rows: Range<usize>) -> impl Iterator<Item = (String, usize)> {
    let key = |number| format!("{}{number}", if number % 4 == 0 { GROUP } else { "item:" });
    (4 * rows.start..4 * rows.end).map(move |number: usize| (key(number), number))
}

struct Client {
    stream: BufReader<TcpStream>,
    /// Incompressible bytes that the values are cut from.
    pool: Vec<u8>,
}

impl Client {
    fn value(&self, number: usize) -> &[u8] {
        let start = number * 40_961 % POOL_BYTES;
        self.pool.get(start..start + VALUE_BYTES).unwrap_or_default()
    }

    fn send(&mut self, requests: &redis::Pipeline) -> io::Result<()> {
        self.stream.get_mut().write_all(&requests.get_packed_pipeline())
    }

    /// Reads the first line of a reply, without its type. Fails on an error reply.
    fn header(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.stream.read_line(&mut line)?;
        match line.trim_end().split_at_checked(1) {
            None => Err(io::ErrorKind::UnexpectedEof.into()),
            Some(("-", error)) => Err(io::Error::other(error)),
            Some((_, rest)) => Ok(rest.to_owned()),
        }
    }

    /// Reads a bulk string. A null reply is returned as an empty string.
    fn bulk(&mut self) -> io::Result<Vec<u8>> {
        let Ok(length) = self.header()?.parse::<usize>() else { return Ok(Vec::new()) };
        let mut bytes = vec![0; length];
        self.stream.read_exact(&mut bytes)?;
        self.stream.read_exact(&mut [0; 2])?;
        Ok(bytes)
    }

    /// Writes rows. Retries after timeouts, but not after `OOM`, because the data fits.
    fn write(&mut self, rows: Range<usize>) -> io::Result<()> {
        let (mut requests, started) = (redis::pipe(), Instant::now());
        for field in 2 * rows.start..2 * rows.end {
            requests.hset(HASH, field, self.value(field));
        }
        for (key, number) in strings(rows) {
            requests.set(key, self.value(number));
        }
        loop {
            self.send(&requests)?;
            let Some(error) = (0..requests.len()).fold(None, |first, _| first.or(self.header().err())) else {
                return Ok(());
            };
            if error.to_string().starts_with("OOM") || started.elapsed() > TIMEOUT {
                return Err(error);
            }
            std::thread::sleep(WRITE_INTERVAL);
        }
    }

    fn expect(&mut self, name: &str, number: usize) -> io::Result<()> {
        let found = self.bulk()?;
        if found == self.value(number) {
            return Ok(());
        }
        Err(io::Error::other(format!("{name} has a wrong value of {} bytes", found.len())))
    }

    fn verify_strings(&mut self, rows: Range<usize>) -> io::Result<()> {
        let mut requests = redis::pipe();
        strings(rows.clone()).for_each(|(key, _)| _ = requests.get(key));
        self.send(&requests)?;
        strings(rows).try_for_each(|(key, number)| self.expect(&key, number))
    }

    fn verify_hash(&mut self, fields: usize) -> io::Result<()> {
        self.send(redis::pipe().hgetall(HASH))?;
        let mut counts = vec![0_u32; fields];
        for _ in 0..self.header()?.parse::<usize>().map_err(io::Error::other)? / 2 {
            let field = String::from_utf8_lossy(&self.bulk()?).parse().map_err(io::Error::other)?;
            self.expect(HASH, field)?;
            counts.get_mut(field).into_iter().for_each(|count| *count += 1);
        }
        match counts.iter().position(|count| *count != 1) {
            None => Ok(()),
            Some(field) => {
                Err(io::Error::other(format!("HGETALL did not return field {field} exactly once")))
            }
        }
    }
}

//! The connections that the fence keeps open to the source.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kv_archive::Address;
use kv_source::{Access, Connection, Error, Result};

/// Connections are replaced at this age, because a host name can move to another server.
const MAX_AGE: Duration = Duration::from_secs(10);

/// How long a connection may take to show that its server is still there.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// The most keys that one call of [`Probe::is_unpaused`] tries.
const MAX_REDIRECTS: usize = 100;

/// Idle connections, and when they were opened.
#[derive(Default)]
pub(super) struct Pool(BTreeMap<Address, (Connection, Instant)>);

fn is_alive(connection: &mut Connection) -> bool {
    connection.push(&[b"PING"]);
    connection.poll(PING_TIMEOUT).unwrap_or(false) && connection.reply().is_ok()
}

impl Pool {
    /// Makes requests on a connection to `address`, which is kept if they succeed.
    pub fn query<T>(
        &mut self,
        address: &Address,
        access: &Access,
        query: impl FnOnce(&mut Connection) -> Result<T>,
    ) -> Result<T> {
        self.0.retain(|_, (_, opened)| opened.elapsed() < MAX_AGE);
        let (mut connection, opened) = match self.0.remove(address).take_if(|(idle, _)| is_alive(idle)) {
            Some(idle) => idle,
            None => (Connection::open(address, access)?, Instant::now()),
        };
        let answer = query(&mut connection)?;
        self.0.insert(address.clone(), (connection, opened));
        Ok(answer)
    }

    pub fn close(&mut self, address: &Address) {
        self.0.remove(address);
    }
}

/// Detects the end of a write pause with a pending `PFCOUNT`, which waits like a write but needs only read permission.
pub(super) struct Probe {
    connection: Connection,
    /// A cluster node redirects even during a pause, so the key's suffix changes until the node has its slot.
    suffix: u64,
}

impl Probe {
    pub fn open(address: &Address, access: &Access) -> Result<Self> {
        let mut probe = Self { connection: Connection::open(address, access)?, suffix: 0 };
        probe.request().map(|()| probe)
    }

    fn request(&mut self) -> Result<()> {
        self.connection.push(&[b"PFCOUNT", format!("kvcluster:probe:{}", self.suffix).as_bytes()]);
        self.connection.flush()
    }

    /// Whether the server was certainly unpaused at some time since the last call. Waits up to `limit` for a reply.
    pub fn is_unpaused(&mut self, limit: Duration) -> Result<bool> {
        for _ in 0..MAX_REDIRECTS {
            if !self.connection.poll(limit)? {
                break;
            }
            match self.connection.reply() {
                Err(Error::Refused { message, .. }) if message.starts_with("MOVED") => self.suffix += 1,
                reply @ (Ok(_) | Err(Error::Refused { .. })) => {
                    return self.request().map(|()| reply.is_ok());
                }
                Err(error) => return Err(error),
            }
            self.request()?;
        }
        Ok(false)
    }
}

//! A proxy in a small container survives thousands of clients, and keeps serving an established one.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use kv_testkit::cgroup::Group;
use kv_testkit::until;
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};

use crate::support::{Client, Proxy, Server, key_of};

const CLIENTS: usize = 10_000;
const DURATION: Duration = Duration::from_secs(6);

/// How each client of a crowd behaves.
struct Crowd {
    /// The bytes that it sends again and again.
    request: String,
    /// How many bytes it sends and reads in each round.
    sends: usize,
    reads: usize,
}

impl Crowd {
    /// Runs one round for a client, and returns whether its connection is still open.
    fn step(&self, socket: &mut TcpStream, sent: &mut usize, scratch: &mut [u8]) -> bool {
        let rest = &self.request.as_bytes()[*sent..];
        match socket.write(&rest[..rest.len().min(self.sends)]) {
            Ok(count) => *sent = (*sent + count) % self.request.len(),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(_) => return false,
        }
        _ = socket.read(&mut scratch[..self.reads]);
        true
    }
}

/// `crowd` is given a key of each shard. The second key's value has 30 kB, and the first key's shard may hang.
fn survives(hangs: bool, crowd: impl Fn(&str, &str) -> Crowd) {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    for megabytes in [64, 256] {
        let Some(group) = Group::with_memory(megabytes << 20) else { return };
        let cluster = Server::cluster(2);
        let proxy = Proxy::start(&cluster[0], "maxWait: 1m");
        group.take(proxy.process.id());
        until("the budget follows the limit", || proxy.metric("memory_budget_bytes", &[]) < Some(1e9));
        let (mut established, [first, second]) = (proxy.client(), [0, 1].map(|shard| key_of(shard, 2)));
        established.expect(&format!("SET {first} 1\nSETRANGE {second} 29999 x"), "OK, 30000");
        let connect = |_| {
            let socket = Client::socket(proxy.port);
            socket.set_nonblocking(true).unwrap();
            (socket, 0)
        };
        let mut clients: Vec<_> = (0..CLIENTS).map(connect).collect();
        let (crowd, mut scratch, started) = (crowd(&first, &second), vec![0; 1 << 16], Instant::now());
        let mut hung = Some(&cluster[0]).filter(|_| hangs);
        while started.elapsed() < DURATION {
            clients.retain_mut(|(socket, sent)| crowd.step(socket, sent, &mut scratch));
            established.expect(&format!("STRLEN {second}"), "30000");
            hung.take().inspect(|server| server.process.signal(Signal::STOP));
        }
        drop(clients);
        cluster[0].process.signal(Signal::CONT);
        until("a new client is served", || proxy.client().query(&format!("STRLEN {second}")) == "30000");
    }
}

fn set(key: &str, bytes: usize) -> String {
    format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${bytes}\r\n{}\r\n", key.len(), "x".repeat(bytes))
}

#[test]
fn clients_that_write_and_read() {
    let request = |key: &str| format!("{}GET {key}\r\n", set(key, 30_000));
    survives(false, |_, key| Crowd { request: request(key), sends: 16_000, reads: 1 << 16 });
}

#[test]
fn clients_that_send_slowly() {
    survives(false, |key, _| Crowd { request: set(key, 60_000), sends: 3000, reads: 100 });
}

#[test]
fn clients_that_do_not_read() {
    survives(false, |_, key| Crowd { request: format!("GET {key}\r\n"), sends: 100, reads: 0 });
}

#[test]
fn clients_that_pipeline_to_a_hung_shard() {
    survives(true, |key, _| Crowd { request: set(key, 20).repeat(1000), sends: 1 << 16, reads: 1 << 16 });
}

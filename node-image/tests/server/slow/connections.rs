//! Tests the memory cost of many mostly idle connections.

use std::io::{Read, Write};
use std::net::TcpStream;

use kv_testkit::wire::Wire;
use kv_testkit::{Process, Run, until};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors that a process needs in addition to the connections.
const OTHERS: u64 = 2000;

/// Raises the open file limit for this process and its children. Returns the number of possible connections,
/// up to `wanted`.
fn allow(wanted: u64) -> usize {
    let limit = getrlimit(Resource::Nofile);
    let maximum = limit.maximum.unwrap_or(u64::MAX);
    let current = limit.current.unwrap_or(u64::MAX).max(maximum.min(wanted + OTHERS));
    setrlimit(Resource::Nofile, Rlimit { current: Some(current), maximum: limit.maximum }).unwrap();
    current.saturating_sub(OTHERS).min(wanted) as usize
}

/// Sends a request on all connections, and then reads a reply from each.
fn query(streams: &mut [TcpStream], request: &str, reply: &str) {
    streams.iter_mut().for_each(|stream| stream.write_all(request.as_bytes()).unwrap());
    let mut bytes = vec![0; reply.len()];
    for stream in streams {
        stream.read_exact(&mut bytes).unwrap();
        assert_eq!(String::from_utf8_lossy(&bytes), reply);
    }
}

fn resident(node: &Process) -> usize {
    node.info("used_memory_rss").parse().unwrap()
}

#[test]
fn an_idle_connection_takes_less_than_four_kilobytes() {
    let count = allow(10_000);
    assert!(count >= 500, "the system allows {count} connections only");
    let node = Process::node(&["--maxclients", "20000"]);
    let before = resident(&node);
    let each = |what: &str| {
        let bytes = resident(&node).saturating_sub(before) / count;
        println!("{count} connections, {what}: {bytes} bytes each");
        assert!(bytes < 4096, "{what}: {bytes} bytes each");
    };
    let mut idle: Vec<TcpStream> =
        (0..count).map(|_| TcpStream::connect(("127.0.0.1", node.port)).unwrap()).collect();
    until("all are there", || node.info("connected_clients").parse::<usize>().unwrap() > count);
    each("that were just made");
    let value = "v".repeat(1000);
    query(&mut idle, "PING\r\n", "+PONG\r\n");
    query(&mut idle, &format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1000\r\n{value}\r\n"), "+OK\r\n");
    query(&mut idle, "*2\r\n$3\r\nGET\r\n$1\r\nk\r\n", &format!("$1000\r\n{value}\r\n"));
    each("that sent a few commands");
    // Fragmented requests and a medium-sized reply.
    query(&mut idle, "*1\r\n$4\r\nPI", "");
    query(&mut idle, "NG\r\n", "+PONG\r\n");
    query(&mut idle, "*9\r\n$4\r\nMGET\r\n", "");
    let values = format!("$1000\r\n{value}\r\n").repeat(8);
    query(&mut idle, &"$1\r\nk\r\n".repeat(8), &format!("*8\r\n{values}"));
    each("that sent pieces and got eight kilobytes");
    let mut active = node.connect();
    assert_eq!(active.run::<usize>(&["DEL", "k"]).unwrap(), 1);
}

#[test]
fn a_replica_gets_no_reply_within_its_stream() {
    let node = Process::node(&[]);
    for command in ["PING", "SET written 1", "REPLCONF ACK x", "NONSENSE"] {
        let mut replica = Wire::connect(&node);
        assert_eq!(replica.run("REPLCONF listening-port 1"), "+OK");
        assert_eq!(replica.run("PING"), "+PONG");
        replica.send(&["SYNC"]);
        replica.read_snapshot();
        replica.send_bytes(b"\nREPLCONF ACK 7\r\n");
        until("the acknowledgement counts", || node.info("slave0").contains("offset=7,"));
        replica.send(&command.split(' ').collect::<Vec<_>>());
        assert!(replica.is_closed(), "{command}");
    }
    assert_eq!(Wire::connect(&node).run("DBSIZE"), ":0");
}

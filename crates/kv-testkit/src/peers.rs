//! Finds the Redis and Valkey binaries to test against.

use std::path::PathBuf;
use std::process::Command;

use crate::{Process, binaries, skip};

/// A Redis or Valkey binary.
#[derive(Clone, Debug)]
pub struct Peer {
    pub name: String,
    pub program: PathBuf,
}

/// The binaries in the colon-separated `KV_PEERS`. Defaults to Debian's Redis, which is always installed,
/// plus those built by `scripts/install/peer`. Prints a notice for each missing binary.
pub fn all() -> Vec<Peer> {
    if let Ok(named) = std::env::var("KV_PEERS") {
        return named.split(':').map(PathBuf::from).map(Peer::new).collect();
    }
    let mut programs = vec![PathBuf::from("redis-server")];
    let built = binaries::build_dir().with_file_name("peer/bin");
    for name in ["valkey", "redis"] {
        let program = built.join(format!("{name}-server"));
        if program.exists() {
            programs.push(program);
        } else {
            skip(&format!("{} is missing: scripts/install/peer {name} builds it", program.display()));
        }
    }
    programs.into_iter().map(Peer::new).collect()
}

impl Peer {
    fn new(program: PathBuf) -> Self {
        let output = Command::new(&program).arg("--version").output();
        let output = output.unwrap_or_else(|error| panic!("{}: {error}", program.display()));
        // "Redis server v=7.0.15 sha=...", "Valkey server v=9.1.2 sha=..."
        let text = String::from_utf8(output.stdout).unwrap();
        let mut words = text.split(' ');
        let name = words.next().unwrap().to_lowercase();
        let version = words.find_map(|word| word.strip_prefix("v=")).unwrap();
        Self { name: format!("{name} {version}"), program }
    }

    pub fn start(&self, args: &[&str]) -> Process {
        Process::other(self.program.to_str().unwrap(), args)
    }
}

/// Number of keys to test with.
pub fn keys() -> usize {
    std::env::var("KV_PEER_KEYS").map_or(500, |count| count.parse().expect("KV_PEER_KEYS: a number"))
}

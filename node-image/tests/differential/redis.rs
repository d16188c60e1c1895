//! A server process to compare: Redis, Valkey or a node.

use std::io::{BufReader, Write};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use kv_node::resp::encode;
use kv_testkit::commands::reply::Reply;
use kv_testkit::{Child, eventually};

use super::Argv;
use crate::commands::known::Kind;
use crate::commands::node::DATABASES;

/// Maximum number of entries per stream block.
pub const BLOCK_ENTRIES: usize = 5;

/// A server process that is killed on drop.
pub struct Redis {
    _process: Child,
    stream: BufReader<UnixStream>,
    _dir: tempfile::TempDir,
}

impl Redis {
    pub fn start(program: &str, args: &[&str]) -> Self {
        let dir = tempfile::tempdir().expect("a directory for the server");
        let socket = dir.path().join("redis.sock");
        let mut command = Command::new(program);
        command
            .args(["--port", "0", "--save", "", "--appendonly", "no", "--databases", &DATABASES.to_string()])
            // Use small blocks, so that each stream spans several blocks.
            .args(["--stream-node-max-entries", &BLOCK_ENTRIES.to_string()])
            .args(args)
            .arg("--unixsocket")
            .arg(&socket)
            .current_dir(dir.path())
            .stdout(Stdio::null());
        let mut process = Child::spawn(&mut command).unwrap();
        let stream = eventually("the server listens", || {
            assert_eq!(process.try_wait().unwrap(), None, "{program} has exited");
            UnixStream::connect(&socket).ok()
        });
        stream.set_read_timeout(Some(Duration::from_secs(20))).expect("a timeout");
        Self { _process: process, stream: BufReader::new(stream), _dir: dir }
    }

    /// Detects the server type. Must be called before switching to RESP3.
    pub fn kind(&mut self) -> Kind {
        match format!("{:?}", self.query(&["INFO", "server"])) {
            info if info.contains("valkey_version:") => Kind::Valkey,
            info if info.contains("redis_version:7.") => Kind::Redis7,
            _ => Kind::Redis8,
        }
    }

    /// Reads a numeric `INFO` field.
    pub fn number(&mut self, field: &str) -> usize {
        let info = format!("{:?}", self.query(&["INFO"]));
        let (_, rest) = info.split_once(&format!("{field}:")).expect("a field of INFO");
        rest.chars().take_while(char::is_ascii_digit).collect::<String>().parse().expect("a number")
    }

    /// Whether the server has this command.
    pub fn knows(&mut self, name: &str) -> bool {
        matches!(self.query(&["COMMAND", "INFO", name]), Reply::Array(_, rows) if matches!(rows[0], Reply::Array(..)))
    }

    pub fn query(&mut self, words: &[&str]) -> Reply {
        let commands = [crate::differential::argv(words)];
        self.send(&commands);
        self.receive(&commands).remove(0)
    }

    /// Pipelines commands. Blocking commands are wrapped in a transaction so that they do not block.
    pub fn send(&mut self, commands: &[Argv]) {
        let mut request = Vec::new();
        for command in commands {
            let (before, after): (&[u8], &[u8]) =
                if may_wait(command) { (b"MULTI\r\n", b"EXEC\r\n") } else { (b"", b"") };
            request.extend_from_slice(before);
            encode(&mut request, &command.iter().map(Vec::as_slice).collect::<Vec<_>>());
            request.extend_from_slice(after);
        }
        self.stream.get_mut().write_all(&request).expect("the server takes requests");
    }

    /// The replies to the commands that were sent.
    pub fn receive(&mut self, commands: &[Argv]) -> Vec<Reply> {
        let mut read = || Reply::read(&mut self.stream);
        let reply = |command: &Argv| match may_wait(command).then(|| [read(), read(), read()]) {
            None => read(),
            Some([_, _, Reply::Array(_, mut replies)]) => replies.remove(0),
            Some([_, refusal, _]) => refusal,
        };
        commands.iter().map(reply).collect()
    }
}

fn may_wait(command: &Argv) -> bool {
    matches!(command[0][..], [b'B', b'L' | b'R' | b'Z', ..])
}

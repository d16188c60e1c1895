//! Corruption tests that try every truncation point and every single-bit flip. Loading must either fail or
//! return exactly what was written (or a prefix of it, after truncation).

use std::collections::BTreeMap;

use kv_data::command::{Args, COMMANDS, Ctx, Effects, Settings};
use kv_data::keyspace::{ExpiryMode, Tracking};
use kv_data::resp::{Protocol, Reply};
use kv_data::testing::content::content;

use crate::aof::*;

const OPTIONS: LoadOptions = LoadOptions { databases: 2, tracking: Tracking::Off, truncate: true };

/// The loaded data, the offset and the epoch, in a form that tests can compare.
type Loaded = (BTreeMap<(usize, String), (String, u64)>, u64, Epoch);

/// Commands in the first incr file, one per entry. They are kept short because every bit adds a test case.
const FIRST: &[&str] =
    &["SET s 1 PX 9000000000000", "RPUSH l a", "HSET h f v", "SADD m x", "ZADD z 1.5 n", "DEL b"];

/// Commands in the last incr file. A MULTI/EXEC transaction is a single entry.
const LAST: &[&str] = &[
    "LPOP l",
    "PEXPIREAT s 9000000000001",
    "MULTI|HSET h g w|ZADD z 7 o|EXEC",
    "SELECT 1",
    "SADD m 17",
    "APPEND s 23",
];

/// Length of a checksum line in bytes.
const SEAL: u64 = 18;

/// A node that executes commands.
struct Node {
    keyspace: Keyspace,
    db: usize,
}

impl Node {
    fn apply(&mut self, args: &[&[u8]]) -> Result<(), String> {
        let args = Args::new(args);
        if args.is(0, "select") {
            self.db = args.integer(1).ok().and_then(|db| usize::try_from(db).ok()).ok_or("no database")?;
            return if self.db < 2 { Ok(()) } else { Err("no such database".into()) };
        }
        let handler = COMMANDS
            .iter()
            .copied()
            .flatten()
            .find(|spec| args.is(0, spec.name))
            .ok_or("no such command")?
            .handler;
        self.keyspace.set_expiry_mode(ExpiryMode::Ignore);
        let (mut reply, mut effects) = (Vec::new(), Effects::default());
        let settings =
            Settings { max_bulk: 1 << 20, cluster_enabled: false, databases: 2, obeys: true, is_part: false };
        let ctx = &mut Ctx {
            keyspace: &mut self.keyspace,
            db: self.db,
            now: 1,
            reply: Reply::new(&mut reply, Protocol::Resp2),
            effects: &mut effects,
            random: &mut fastrand::Rng::with_seed(1),
            settings: &settings,
        };
        handler(ctx, args).map_err(|error| error.to_string())
    }
}

fn resp(line: &str) -> Vec<u8> {
    line.split('|')
        .flat_map(|command| kv_runtime::outside::request(&command.split(' ').collect::<Vec<_>>()))
        .collect()
}

fn location(dir: &Path) -> AofLocation {
    AofLocation::new(dir, "aof", "log")
}

fn load_all(dir: &Path) -> Result<(Loaded, ReplayedAof), LoadError> {
    let mut node = None;
    let loaded = load_plain(&location(dir), OPTIONS, |step| match step {
        LoadStep::Base(loaded) => {
            node = Some(Node { keyspace: loaded.keyspace, db: 0 });
            Ok(())
        }
        LoadStep::Read(_) => Ok(()),
        LoadStep::Command(args) => node.as_mut().ok_or("a command without a base")?.apply(args),
    })?;
    let (loaded, node) = loaded.zip(node).expect("there is an append-only file");
    Ok(((content(&node.keyspace), loaded.offset, loaded.write_epoch), loaded))
}

/// An AOF in a temporary directory, with its expected contents.
struct Sample {
    dir: tempfile::TempDir,
    /// The file length and the expected load result after each step of [`LAST`].
    states: Vec<(u64, Loaded)>,
}

/// Creates a temporary directory, in memory if possible, because the files are written and loaded thousands
/// of times.
fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

/// Creates a base, a complete incr file, and the last incr file. Each command is a separate write.
fn sample() -> Sample {
    let dir = directory();
    let mut node = Node { keyspace: Keyspace::new(2), db: 0 };
    for line in ["SET b 1", "RPUSH l 0", "SET o 2 PXAT 9000000000002", "ZADD z 3 p"] {
        let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        node.apply(&words).unwrap();
    }
    let aux = AuxFields { repl_offset: Some(1000), write_epoch: Some(Epoch(3)), ..AuxFields::default() };
    let policy = FsyncPolicy::Always;
    let mut aof =
        Aof::create_with_base(location(dir.path()), policy, &node.keyspace, &aux, SaveOptions::default())
            .unwrap();
    let write = |aof: &mut Aof, bytes: &[u8]| {
        aof.append(bytes);
        aof.flush(Instant::now()).unwrap();
    };
    FIRST.iter().for_each(|line| write(&mut aof, &resp(line)));
    aof.rewrite_in_background(&mut node.keyspace, &aux).unwrap();
    let state = || {
        let len = std::fs::metadata(dir.path().join("aof/log.2.incr.aof")).unwrap().len();
        (len, load_all(dir.path()).unwrap().0)
    };
    let mut states = vec![state()];
    aof.append_write_epoch(Epoch(4));
    aof.flush(Instant::now()).unwrap();
    states.push(state());
    for line in LAST {
        write(&mut aof, &resp(line));
        states.push(state());
    }
    aof.cancel_rewrite(&mut node.keyspace);
    drop(aof);
    let files = std::fs::read_dir(dir.path().join("aof")).unwrap();
    files
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.to_string_lossy().contains("temp-"))
        .for_each(
            // The rewrite thread may be removing the file concurrently.
            |path| drop(std::fs::remove_file(path)),
        );
    Sample { dir, states }
}

impl Sample {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("aof").join(name)
    }

    fn whole(&self) -> &Loaded {
        &self.states.last().unwrap().1
    }

    /// Loads the files after replacing the content of one of them.
    fn load_with(&self, name: &str, bytes: &[u8]) -> Result<(Loaded, ReplayedAof), String> {
        std::fs::write(self.path(name), bytes).unwrap();
        load_all(self.dir.path()).map_err(|error| {
            let text = error.to_string();
            let place = ["at byte ", "line ", "bytes long"].iter().any(|place| text.contains(place));
            assert!(text.contains(name) && place, "the error does not give a location: {text}");
            text
        })
    }

    fn flip_every_bit(&self, name: &str) {
        let good = std::fs::read(self.path(name)).unwrap();
        let mut refused = 0;
        for at in 0..good.len() {
            for bit in 0..8 {
                let mut bytes = good.clone();
                bytes[at] ^= 1 << bit;
                match self.load_with(name, &bytes) {
                    Err(_) => refused += 1,
                    Ok((found, _)) => assert_eq!(&found, self.whole(), "{name}, byte {at}, bit {bit}"),
                }
            }
        }
        std::fs::write(self.path(name), &good).unwrap();
        assert_eq!(
            &load_all(self.dir.path()).unwrap().0,
            self.whole(),
            "the sample should have been restored"
        );
        assert!(refused > good.len(), "{name}: {refused} of {} flipped bits were found", good.len() * 8);
    }
}

#[test]
fn no_flipped_bit_of_the_last_incr_file_changes_the_data() {
    sample().flip_every_bit("log.2.incr.aof");
}

#[test]
fn no_flipped_bit_of_another_file_changes_the_data() {
    let sample = sample();
    for name in ["log.manifest", "log.1.base.rdb", "log.1.incr.aof"] {
        sample.flip_every_bit(name);
    }
}

#[test]
fn a_cut_of_any_file_but_the_last_is_refused() {
    let sample = sample();
    for name in ["log.manifest", "log.1.base.rdb", "log.1.incr.aof"] {
        let good = std::fs::read(sample.path(name)).unwrap();
        for len in 0..good.len() {
            let outcome = sample.load_with(name, &good[..len]);
            assert!(outcome.is_err(), "{name}, cut at {len}");
        }
        std::fs::write(sample.path(name), &good).unwrap();
    }
}

#[test]
fn a_cut_of_the_last_file_leaves_what_was_complete_and_is_gone_on_with() {
    let sample = sample();
    let name = "log.2.incr.aof";
    let good = std::fs::read(sample.path(name)).unwrap();
    for len in 0..=good.len() {
        // A command counts as complete even if its checksum is missing.
        let complete = |end: u64| end.saturating_sub(SEAL) <= len as u64;
        let (_, expected) = sample.states.iter().rfind(|(end, _)| complete(*end)).unwrap();
        let (found, loaded) = sample.load_with(name, &good[..len]).unwrap();
        assert_eq!(&found, expected, "cut at {len}");
        let mut aof = Aof::reopen(location(sample.dir.path()), FsyncPolicy::No, loaded).unwrap();
        aof.append(&resp("SELECT 1|SET after cut"));
        aof.close().unwrap();
        let (after, loaded) = load_all(sample.dir.path()).unwrap();
        assert_eq!(after.0[&(1, "after".into())].0, "cut", "cut at {len}");
        assert_eq!((after.0.len(), loaded.cut), (found.0.len() + 1, None), "cut at {len}");
        assert_eq!(loaded.checksum.bytes(), 0, "cut at {len}: all of it is sealed");
    }
}

#[test]
fn zeros_in_place_of_the_end_are_cut_off_as_if_the_file_ended_there() {
    let sample = sample();
    let name = "log.2.incr.aof";
    let good = std::fs::read(sample.path(name)).unwrap();
    for from in 0..good.len() {
        let mut bytes = good.clone();
        bytes[from..].fill(0);
        let complete = |end: u64| end.saturating_sub(SEAL) <= from as u64;
        let (_, expected) = sample.states.iter().rfind(|(end, _)| complete(*end)).unwrap();
        let (found, loaded) = sample.load_with(name, &bytes).unwrap();
        assert_eq!((&found, loaded.cut.is_some()), (expected, true), "zeros from {from}");
        // Zeros anywhere but at the end are corruption.
        bytes.push(b'*');
        assert!(sample.load_with(name, &bytes).is_err(), "zeros from {from}");
    }
}

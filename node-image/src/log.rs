//! The node's log. Unless directives say otherwise it has the form that tools of Redis read: `PID:ROLE DATE LEVEL TEXT`.
//!
//! A thread of its own writes the lines. So nobody waits for a slow disk, or for a pipe that nobody reads.

mod line;
mod queue;
mod sink;

use std::io;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kv_core::directive::Settings;

use self::line::{Entry, Form};
use self::queue::Queue;
pub use self::sink::Sink;

/// A process that ends gives up its log if no line could be written for so long.
const PATIENCE: Duration = Duration::from_secs(1);

/// How much a line matters; the character is what stands in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Level {
    /// `.`
    Debug = 0,
    /// `-`
    Verbose = 1,
    /// `*`
    Notice = 2,
    /// `#`
    Warning = 3,
    /// Nothing is logged.
    Nothing = 4,
}

impl Level {
    /// The level of this name, as `loglevel` has it; `Notice` for any other.
    #[must_use]
    pub fn named(name: &str) -> Self {
        match name {
            "debug" => Self::Debug,
            "verbose" => Self::Verbose,
            "warning" => Self::Warning,
            "nothing" => Self::Nothing,
            _ => Self::Notice,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Debug => "debug",
            Self::Verbose => "info",
            Self::Notice => "notice",
            Self::Warning | Self::Nothing => "warning",
        }
    }

    fn mark(self) -> char {
        match self {
            Self::Debug => '.',
            Self::Verbose => '-',
            Self::Notice => '*',
            Self::Warning | Self::Nothing => '#',
        }
    }
}

static LEVEL: AtomicU8 = AtomicU8::new(Level::Notice as u8);
static ROLE: AtomicU8 = AtomicU8::new(b'M');
static LOG: Mutex<Log> = Mutex::new(Log { form: Form::LEGACY, queue: Queue::new(), has_writer: false });
/// A line was added, or written.
static CHANGED: Condvar = Condvar::new();

struct Log {
    form: Form,
    queue: Queue,
    /// The thread that writes has been started.
    has_writer: bool,
}

impl Log {
    fn add(&mut self, level: Level, text: &str) {
        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let role = char::from(ROLE.load(Ordering::Relaxed));
        self.queue.push(self.form.line(Entry { time, level, role, text }));
    }
}

/// The log is held for moments only, and never while a line is written.
fn log() -> MutexGuard<'static, Log> {
    LOG.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Lines below this level are dropped from now on.
pub fn set_level(level: Level) {
    LEVEL.store(level as u8, Ordering::Relaxed);
}

/// Lines have the form that the directives name from now on.
pub fn set_form(settings: &Settings) {
    log().form = Form::new(settings);
}

/// The letter of the node's role in each line: M for a master, S for a replica.
pub fn set_role(letter: u8) {
    ROLE.store(letter, Ordering::Relaxed);
}

/// Starts the thread that writes lines to `sink`. Earlier lines have waited for it. To be called once, and not before the process
/// goes to the background, which no thread survives.
///
/// # Errors
/// If the system has no thread to give.
pub fn start(sink: Sink) -> io::Result<()> {
    thread::Builder::new().name("kv-log".into()).stack_size(256 * 1024).spawn(move || write_lines(sink))?;
    log().has_writer = true;
    Ok(())
}

/// Starts the log in a file; an empty name stands for standard output. To be called once, in place of [`start`].
///
/// # Errors
/// If the file cannot be opened.
#[deprecated(note = "use `start` with `Sink::open`")]
pub fn open(file: &std::path::Path) -> io::Result<()> {
    start(Sink::open(file)?)
}

fn write_lines(mut sink: Sink) {
    let mut log = log();
    loop {
        if let Some(count) = log.queue.take_dropped() {
            log.add(
                Level::Warning,
                &format!("{count} lines are missing here: the log could not be written in time"),
            );
        }
        let Some(line) = log.queue.pop() else {
            log = CHANGED.wait(log).unwrap_or_else(PoisonError::into_inner);
            continue;
        };
        drop(log);
        // A log that cannot be written is no reason to stop serving.
        let _ = sink.write(line.as_bytes());
        log = self::log();
        log.queue.note_written();
        CHANGED.notify_all();
    }
}

/// Logs a line. If too many lines wait to be written, it is dropped, and the log will say so.
pub fn write(level: Level, text: &str) {
    if (level as u8) < LEVEL.load(Ordering::Relaxed) {
        return;
    }
    log().add(level, text);
    CHANGED.notify_all();
}

/// Waits until all lines so far are written, or nothing could be written for [`PATIENCE`]. To be called before the process ends.
pub fn flush() {
    let mut log = log();
    let end = log.queue.end();
    if log.queue.written() < end && !log.has_writer {
        // The process ends before it knew where its log is.
        drop(log);
        if start(Sink::Output).is_err() {
            return;
        }
        log = self::log();
    }
    while log.queue.written() < end {
        let before = log.queue.written();
        let stands = |log: &mut Log| log.queue.written() == before;
        let (next, waited) =
            CHANGED.wait_timeout_while(log, PATIENCE, stands).unwrap_or_else(PoisonError::into_inner);
        if waited.timed_out() {
            return;
        }
        log = next;
    }
}

/// Calls [`flush`] when it is dropped. Held by `main`, it also has the last lines written if the main thread panics.
#[derive(Debug)]
pub struct FlushAtEnd;

impl Drop for FlushAtEnd {
    fn drop(&mut self) {
        flush();
    }
}

/// Logs a line at level notice.
#[macro_export]
macro_rules! notice {
    ($($arg:tt)*) => { $crate::log::write($crate::log::Level::Notice, &format!($($arg)*)) };
}

/// Logs a line at level warning.
#[macro_export]
macro_rules! warning {
    ($($arg:tt)*) => { $crate::log::write($crate::log::Level::Warning, &format!($($arg)*)) };
}

/// Logs a line at level verbose.
#[macro_export]
macro_rules! verbose {
    ($($arg:tt)*) => { $crate::log::write($crate::log::Level::Verbose, &format!($($arg)*)) };
}

//! The `kv-node` binary.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use kv_node::command::complete_tables;
use kv_node::config::{self, CommandLine, ConfigError};
use kv_node::daemon::{self, Side};
use kv_node::log::{self, FlushAtEnd, Level};
use kv_node::server::{LoadError, Server, StartError};
use kv_types::directive::Effect;
use rustix::fs::fstat;

const HELP: &str = "\
kv-node, a server that speaks the Redis protocol

Usage: kv-node [CONFIG-FILE] [-] [--DIRECTIVE VALUE ...]
       kv-node --version
       kv-node --help

CONFIG-FILE uses the syntax and directives of redis.conf; - reads more directives
from standard input. A directive on the command line overrides both:

    kv-node --port 7000 --dir /var/lib/kv --appendonly yes
    kv-node kv.conf --replicaof 10.0.0.1 6379 --loglevel verbose

The directives, with their defaults:
";

#[global_allocator]
static ALLOCATOR: kv_heap::Allocator = kv_heap::Allocator;

fn main() -> ExitCode {
    kv_node::memory::use_one_arena();
    kv_types::commit::set(option_env!("KV_COMMIT"));
    let _log = FlushAtEnd;
    complete_tables();
    let args: Result<Vec<_>, _> = std::env::args_os().skip(1).map(OsString::into_string).collect();
    match args.map_err(ConfigError::Argument).and_then(|args| config::parse(&args)) {
        Ok(CommandLine::Version) => print(&format!(
            "kv-node server v={} sha={} malloc=kv-heap bits={} build=kv-{}\n",
            kv_types::REDIS_VERSION,
            kv_types::commit::get().as_in_redis(),
            usize::BITS,
            kv_types::VERSION
        )),
        Ok(CommandLine::Help) => {
            let mut text = HELP.to_owned();
            for directive in kv_types::directive::DIRECTIVES {
                let note = match directive.effect {
                    Effect::Full => "",
                    Effect::None => "(no effect) ",
                    Effect::Refused(_) => "(refused) ",
                };
                // Writing to a String cannot fail.
                let _ = writeln!(
                    text,
                    "  {:<34} {:<24} {note}{}",
                    directive.name, directive.default, directive.help
                );
            }
            print(&text)
        }
        Ok(CommandLine::Run(config)) => run(*config),
        Err(error) => fail(&error),
    }
}

/// Writes to standard output. It is not an error if the reader stops early, as `head` does.
fn print(text: &str) -> ExitCode {
    let mut out = io::stdout();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => fail(&error),
        _ => ExitCode::SUCCESS,
    }
}

fn run(config: config::Config) -> ExitCode {
    // Get the executable's path now, because it is unavailable once the file has been replaced.
    let origin = std::env::current_exe().and_then(|program| Ok((program, std::env::current_dir()?)));
    // Paths in the configuration are relative to this directory.
    if let Err(error) = std::env::set_current_dir(config.dir()) {
        return fail(&ConfigError::NoFolder { path: config.dir(), error });
    }
    let caller = match daemon::begin(&config.settings) {
        Ok(Side::Node(caller)) => caller,
        Ok(Side::Caller(code)) => return code,
        Err(error) => return fail(&error),
    };
    let has_log_file = !config.settings.text("logfile").is_empty();
    let mut server = match Server::start(config) {
        Ok(server) => server,
        Err(StartError::Load(LoadError::Stopped)) => return ExitCode::SUCCESS,
        Err(error) => {
            if has_log_file || !has_one_output() {
                // A log collector may never see standard error.
                log::write(Level::Warning, &error.to_string());
            }
            return fail(&error);
        }
    };
    caller.tell_ready();
    match server.run().map(|()| server.restarts_after()) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(delay)) => {
            log::flush();
            std::thread::sleep(delay);
            let error = origin.map_or_else(|error| error, start_again);
            fail(&io::Error::new(error.kind(), format!("The node cannot restart: {error}")))
        }
        Err(error) => fail(&error),
    }
}

/// Re-executes the binary with the original arguments and working directory. Returns only on failure.
fn start_again((program, directory): (PathBuf, PathBuf)) -> io::Error {
    let mut args = std::env::args_os();
    let name = args.next().unwrap_or_default();
    Command::new(program).arg0(name).args(args).current_dir(directory).exec()
}

/// Whether standard output and standard error are the same terminal, file or pipe.
fn has_one_output() -> bool {
    let [out, err] = [fstat(io::stdout()), fstat(io::stderr())].map(|it| it.map(|it| (it.st_dev, it.st_ino)));
    out == err
}

fn fail(error: &dyn std::error::Error) -> ExitCode {
    // The log may go to the same terminal, so flush it to make the error the last line.
    log::flush();
    // Standard error may be closed.
    let _ = writeln!(io::stderr(), "{error}");
    ExitCode::FAILURE
}

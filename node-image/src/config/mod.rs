//! The configuration of the node, from the command line, a file, CONFIG SET and the operator.

mod source;
mod timing;
mod tunables;

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use kv_types::directive::{self, DirectiveError, Settings, Value};

use self::source::Source;
use crate::persist::fs::NewFile;

pub use timing::Timing;
pub use tunables::Tunables;

/// The action requested on the command line.
#[derive(Debug)]
pub enum CommandLine {
    /// `--version` or `-v`.
    Version,
    /// `--help` or `-h`.
    Help,
    /// Run a node with these directives.
    Run(Box<Config>),
}

/// Upper limit for `cluster-databases`, the same as for `databases`. Every database uses memory from startup.
const MAX_DATABASES: u64 = 1_000_000;

/// All directives of a node, and where they come from.
#[derive(Clone, Debug)]
pub struct Config {
    /// The directive values.
    pub settings: Settings,
    /// The configuration file, if one was given.
    pub file: Option<PathBuf>,
    /// The password for the operator and other nodes. `None` on unmanaged nodes.
    pub control_password: Option<String>,
    /// The working directory at startup, against which relative paths in the file are resolved.
    started_in: PathBuf,
    /// Whether the first `appendonly` directive was `yes`.
    defaults_to_aof: bool,
}

/// An error in loading or rewriting the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A directive is not valid.
    #[error(transparent)]
    Directive(#[from] DirectiveError),
    /// An argument is not valid UTF-8.
    #[error("*** FATAL CONFIG ERROR *** the argument {} is not UTF-8", .0.display())]
    Argument(OsString),
    /// A file cannot be read.
    #[error("*** FATAL CONFIG FILE ERROR *** cannot read {path} ({what}): {error}")]
    Unreadable {
        /// The file path.
        path: PathBuf,
        /// The purpose of the file.
        what: &'static str,
        /// The underlying I/O error.
        error: std::io::Error,
    },
    /// The directory in `dir` cannot be used.
    #[error(
        "*** FATAL CONFIG FILE ERROR *** cannot change to {path} (dir): {error}; create the directory, or \
         specify another one"
    )]
    NoFolder {
        /// The directory.
        path: PathBuf,
        /// The underlying I/O error.
        error: std::io::Error,
    },
    /// The password file is empty, so anybody could log in.
    #[error(
        "*** FATAL CONFIG ERROR *** {} (kv-password-file) is empty: put the password of the default user there",
        .0.display()
    )]
    NoPassword(PathBuf),
    /// Includes are nested too deeply.
    #[error("*** FATAL CONFIG FILE ERROR *** {0}: includes are nested more than 16 deep")]
    IncludeDepth(PathBuf),
    /// CONFIG REWRITE needs a file, but there is none.
    #[error("The server is running without a config file")]
    NoFile,
    /// CONFIG REWRITE does not modify included files, and a duplicate user would prevent the node from
    /// starting.
    #[error(
        "ACL users have changed, but some are defined in an included file: move them to the main config \
         file or to an aclfile"
    )]
    IncludedUsers,
    /// CONFIG REWRITE cannot write the file.
    #[error("Rewriting config file {path}: {error}")]
    Unwritable {
        /// The file path.
        path: PathBuf,
        /// The underlying I/O error.
        error: std::io::Error,
    },
    /// Directives conflict, or one requires another that is missing.
    #[error("*** FATAL CONFIG ERROR *** {0}")]
    Contradiction(String),
}

/// Parses `[CONFIG-FILE] [-] [--directive value ...]`. `-` means standard input, and may also be the last
/// argument. Later directives override earlier ones, and flags override everything else.
///
/// # Errors
/// Fails if a file cannot be read or a directive is invalid.
pub fn parse(args: &[String]) -> Result<CommandLine, ConfigError> {
    match args.first().map(String::as_str) {
        Some("-v" | "--version") => return Ok(CommandLine::Version),
        Some("-h" | "--help") => return Ok(CommandLine::Help),
        _ => {}
    }
    let started_in = std::env::current_dir().unwrap_or_default();
    let mut source = Source::new(&started_in);
    let (file, words) = match args.split_first() {
        Some((first, rest)) if !first.starts_with('-') => (Some(started_in.join(first)), rest),
        _ => (None, args),
    };
    if let Some(file) = &file {
        source.file(file)?;
    }
    let flags = match words {
        [first, flags @ ..] if first == "-" => Some(flags),
        [flags @ .., last] if last == "-" => Some(flags),
        _ => None,
    };
    if flags.is_some() {
        source.standard_input()?;
    }
    source.flags(flags.unwrap_or(words))?;
    let defaults_to_aof = source.first("appendonly") == Some(&Value::Bool(true));
    let config =
        Config { settings: source.settings()?, file, control_password: None, started_in, defaults_to_aof };
    Ok(CommandLine::Run(Box::new(config.finish()?)))
}

/// Reads a configuration file as bytes, because its comments may be in any encoding.
fn read(path: &Path) -> Result<Vec<u8>, ConfigError> {
    let text = fs::read(path).map(|file| kv_tls::decoded(&file).into_owned());
    text.map_err(|error| ConfigError::Unreadable { path: path.to_owned(), what: "configuration", error })
}

fn set(settings: &mut Settings, name: &str, text: &str) -> Result<(), ConfigError> {
    let Some(directive) = directive::lookup(name) else {
        return Err(ConfigError::Contradiction(format!("{name} is no directive")));
    };
    let value = directive::parse_value(directive, &[text])
        .map_err(|problem| ConfigError::Contradiction(format!("{name}: {problem}")))?;
    settings.set(directive, value);
    Ok(())
}

impl Config {
    /// Reads the password files and checks that the directives are consistent.
    fn finish(mut self) -> Result<Self, ConfigError> {
        if let Some(text) = self.password("kv-password-file")? {
            if text.is_empty() {
                return Err(ConfigError::NoPassword(self.settings.text("kv-password-file").into()));
            }
            set(&mut self.settings, "requirepass", &text)?;
        }
        self.control_password = self.password("kv-control-password-file")?.filter(|text| !text.is_empty());
        if self.is_managed() {
            let lacks =
                |what: &str| Err(ConfigError::Contradiction(format!("kv-cluster-uid requires {what}")));
            if self.control_password.is_none() {
                return lacks("a non-empty kv-control-password-file");
            }
            if self.settings.text("kv-node-name").is_empty() {
                return lacks("kv-node-name");
            }
            if !self.settings.bool("cluster-enabled") {
                return lacks("cluster-enabled yes");
            }
        } else if self.settings.number("sentinel-port") > 0 {
            let text =
                "sentinel-port requires kv-cluster-uid: only a node in a managed cluster knows its master";
            return Err(ConfigError::Contradiction(text.into()));
        } else if let Some(name) = ["kv-external-port", "kv-external-sentinel-port"]
            .iter()
            .find(|name| self.settings.number(name) > 0)
        {
            return Err(ConfigError::Contradiction(format!(
                "{name} requires kv-cluster-uid: without an operator, use cluster-announce-ip and \
                 cluster-announce-port"
            )));
        }
        if self.settings.bool("cluster-enabled") {
            let refuse = |text: &str| Err(ConfigError::Contradiction(text.to_owned()));
            if matches!(self.settings.get("replicaof"), Some(Value::HostPort(Some(_)))) {
                return refuse(
                    "replicaof is not allowed in cluster mode: remove it, and send CLUSTER REPLICATE to \
                     the node",
                );
            }
            if self.settings.number("cluster-databases") > MAX_DATABASES {
                return refuse("cluster-databases is too high: set it to 1000000 or less");
            }
        }
        Ok(self)
    }

    /// Whether this is a managed node whose directory outlives its pod. Operators of all releases start such a node with
    /// `appendonly yes`, followed by any override from the spec.
    pub(crate) fn has_volume(&self) -> bool {
        self.defaults_to_aof && self.is_managed()
    }

    /// How many databases clients can use.
    pub(crate) fn databases(&self) -> usize {
        let is_unmanaged = self.settings.bool("cluster-enabled") && !self.is_managed();
        let name = if is_unmanaged { "cluster-databases" } else { "databases" };
        usize::try_from(self.settings.number(name)).unwrap_or(1)
    }

    /// Number of databases allowed in data loaded from files or an upstream. A node can join a cluster that
    /// uses more databases than the node offers to clients.
    pub(crate) fn stored_databases(&self) -> usize {
        self.databases().max(usize::try_from(self.settings.number("databases")).unwrap_or(1))
    }

    /// Reads the password from the file that a directive names.
    fn password(&self, name: &'static str) -> Result<Option<String>, ConfigError> {
        let path = match self.settings.text(name) {
            "" => return Ok(None),
            path => self.started_in.join(path),
        };
        let password = fs::read(&path).and_then(|file| kv_tls::password(&file));
        password.map(Some).map_err(|error| ConfigError::Unreadable { path, what: name, error })
    }

    /// Writes the current directives to the node's configuration file. `parent` is the current upstream.
    /// `users` contains the `user` directives if clients have changed any users. Fails, leaving the file
    /// unchanged, if there is no file or it is invalid or unwritable.
    pub(crate) fn rewrite(
        &self,
        parent: Option<(String, u16)>,
        users: Option<Vec<Vec<String>>>,
    ) -> Result<(), ConfigError> {
        let path = self.file.as_deref().ok_or(ConfigError::NoFile)?;
        let mut source = Source::new(&self.started_in);
        source.file(path)?;
        let (text, written) = (read(path)?, source.settings()?);
        let mut now = self.settings.clone();
        let mut put = |name: &str, value: Option<Value>| {
            if let (Some(directive), Some(value)) = (directive::lookup(name), value) {
                now.set(directive, value);
            }
        };
        put("user", users.map(Value::Lines));
        put("replicaof", Some(Value::HostPort(parent)));
        if !self.settings.text("kv-password-file").is_empty() {
            put("requirepass", written.get("requirepass").cloned()); // the password lives in a separate file
            let kept = self.password("kv-password-file").ok().flatten();
            if kept.is_some_and(|kept| kept != self.settings.text("requirepass")) {
                crate::warning!(
                    "CONFIG REWRITE does not save requirepass: the password is read from kv-password-file \
                     at startup"
                );
            }
        }
        if now.lines("user") != written.lines("user") {
            let own = directive::parse_file(&text, &path.display().to_string())?;
            if own.iter().filter(|line| line.directive.name == "user").count() < written.lines("user").len() {
                return Err(ConfigError::IncludedUsers);
            }
        }
        let new = directive::rewrite(&text, &written, &now);
        directive::parse_file(&new, &path.display().to_string())?; // an invalid file would prevent a restart
        let replace = || {
            let mut file = NewFile::secret(path)?; // may contain passwords
            file.handle()?.set_permissions(fs::metadata(path)?.permissions())?;
            file.write(&new)?;
            file.commit()
        };
        if new == text {
            Ok(())
        } else {
            replace().map_err(|error| ConfigError::Unwritable { path: path.to_owned(), error })
        }
    }

    /// Called after `requirepass` changes. Updates the password in the `user default` directive, which would
    /// otherwise override it after a restart.
    pub(crate) fn keep_password(&mut self) {
        let password = self.settings.text("requirepass").to_owned();
        let mut lines = self.settings.lines("user").to_vec();
        let default = lines.iter_mut().find(|line| line.first().is_some_and(|name| name == "default"));
        let (Some(rules), Some(user)) = (default, directive::lookup("user")) else { return };
        let is_password = |rule: &str| {
            rule.starts_with(['>', '<', '#', '!'])
                || ["nopass", "resetpass"].contains(&&*rule.to_ascii_lowercase())
        };
        rules.retain(|rule| !is_password(rule));
        rules.push(if password.is_empty() { "nopass".to_owned() } else { format!(">{password}") });
        self.settings.set(user, Value::Lines(lines));
    }

    /// Whether the node is managed by an operator.
    #[must_use]
    pub fn is_managed(&self) -> bool {
        !self.settings.text("kv-cluster-uid").is_empty()
    }

    /// The directory for data files.
    #[must_use]
    pub fn dir(&self) -> PathBuf {
        PathBuf::from(self.settings.text("dir"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(args: &[&str]) -> Result<Config, ConfigError> {
        match parse(&args.iter().map(ToString::to_string).collect::<Vec<_>>())? {
            CommandLine::Run(config) => Ok(*config),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn flags_win_over_files_and_files_include_files() {
        let dir = tempfile::tempdir().unwrap();
        let (main, other, pass) =
            (dir.path().join("a.conf"), dir.path().join("b.conf"), dir.path().join("p"));
        fs::write(&other, "maxclients 77\n").unwrap();
        fs::write(&pass, "secret\n").unwrap();
        fs::write(
            &main,
            format!("port 7\ntimeout 5\ninclude {}\nkv-password-file {}\n", other.display(), pass.display()),
        )
        .unwrap();
        assert_eq!(run(&["--include", other.to_str().unwrap()]).unwrap().settings.number("maxclients"), 77);
        assert!(run(&["--include", "/no/such.conf"]).is_err());
        let config = run(&[main.to_str().unwrap(), "--port", "8"]).unwrap();
        assert_eq!(config.settings.number("port"), 8);
        assert_eq!(config.settings.number("timeout"), 5);
        assert_eq!(config.settings.number("maxclients"), 77);
        assert_eq!(config.settings.text("requirepass"), "secret");
    }

    #[test]
    fn errors_name_what_is_wrong() {
        let dir = tempfile::tempdir().unwrap();
        let looping = dir.path().join("loop.conf");
        fs::write(&looping, format!("include {}\n", looping.display())).unwrap();
        assert!(matches!(run(&[looping.to_str().unwrap()]), Err(ConfigError::IncludeDepth(_))));
        assert!(run(&["/no/such.conf"]).unwrap_err().to_string().contains("/no/such.conf"));
        let empty = dir.path().join("password");
        fs::write(&empty, "\n").unwrap();
        let text = run(&["--kv-password-file", empty.to_str().unwrap()]).unwrap_err().to_string();
        assert!(text.contains("password (kv-password-file) is empty"), "{text}");
        for (args, expected) in [
            (&["--kv-cluster-uid", "u"] as &[&str], "kv-control-password-file"),
            (&["--cluster-enabled", "yes", "--replicaof", "127.0.0.1", "1"], "CLUSTER REPLICATE"),
            (
                &["--cluster-enabled", "yes", "--cluster-databases", "1000001"],
                "cluster-databases is too high",
            ),
        ] {
            let text = run(args).unwrap_err().to_string();
            assert!(text.contains(expected), "{text}");
        }
        assert!(run(&["--cluster-databases", "2"]).is_ok());
    }
}

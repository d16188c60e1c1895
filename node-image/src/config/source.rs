//! Reads directives from files and their includes, standard input, and flags, in the order in which they
//! apply.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use kv_types::directive::{self, DirectiveError, Problem, Setting, Settings, Value};

use super::ConfigError;
use crate::acl;
use crate::command::glob::glob_match;

const MAX_INCLUDES: usize = 16;

/// The default for `io-threads`: one thread per whole CPU in the CPU limit at startup. Without a limit, the
/// cores are shared with other workloads, so the default is 1.
static IO_THREADS: LazyLock<usize> = LazyLock::new(|| {
    /// With more I/O threads than this, the data thread is the bottleneck.
    const MAX: usize = 8;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    kv_cgroup::cpu_limit(Path::new("/")).map_or(1, |limit| limit.min(cores).clamp(1, MAX))
});

/// Directives in the order in which they were read.
#[derive(Debug)]
pub(super) struct Source {
    read: Vec<Setting>,
    /// The base for relative paths: the initial working directory until `dir` changes it.
    folder: PathBuf,
}

impl Source {
    /// Creates an empty source for a process started in `folder`.
    pub fn new(folder: &Path) -> Self {
        Self { read: Vec::new(), folder: folder.to_owned() }
    }

    /// Reads a file, and all files that it includes.
    pub fn file(&mut self, path: &Path) -> Result<(), ConfigError> {
        self.included(path, 0)
    }

    /// Reads standard input until EOF.
    pub fn standard_input(&mut self) -> Result<(), ConfigError> {
        let mut text = Vec::new();
        let path = PathBuf::from("standard input");
        match io::stdin().read_to_end(&mut text) {
            Ok(_) => {
                self.take(directive::parse_file(kv_tls::decoded(&text), &path.display().to_string())?, 0)
            }
            Err(error) => Err(ConfigError::Unreadable { path, what: "configuration", error }),
        }
    }

    /// Reads flags.
    pub fn flags(&mut self, flags: &[String]) -> Result<(), ConfigError> {
        self.take(directive::parse_flags(flags)?, 0)
    }

    /// The first value that was given for a directive.
    pub fn first(&self, name: &str) -> Option<&Value> {
        self.read.iter().find(|setting| setting.directive.name == name).map(|setting| &setting.value)
    }

    /// Returns the final settings, with `dir` as an absolute path.
    pub fn settings(&self) -> Result<Settings, ConfigError> {
        let mut settings = Settings::default();
        super::set(&mut settings, "io-threads", &IO_THREADS.to_string())?;
        settings.load(&self.read);
        let folder = fs::canonicalize(&self.folder)
            .map_err(|error| ConfigError::NoFolder { path: self.folder.clone(), error })?;
        super::set(&mut settings, "dir", &folder.to_string_lossy())?;
        Ok(settings)
    }

    fn included(&mut self, path: &Path, depth: usize) -> Result<(), ConfigError> {
        if depth > MAX_INCLUDES {
            return Err(ConfigError::IncludeDepth(path.to_owned()));
        }
        let path = self.folder.join(path);
        let text = super::read(&path)?;
        self.take(directive::parse_file(text, &path.display().to_string())?, depth)
    }

    /// Adds settings. An `include` is replaced by the settings of that file.
    fn take(&mut self, settings: Vec<Setting>, depth: usize) -> Result<(), ConfigError> {
        for setting in settings {
            match setting.directive.name {
                "include" => {
                    for path in expand(&self.folder.join(setting.value.to_string())) {
                        self.included(&path, depth + 1)?;
                    }
                }
                "dir" => self.folder.push(setting.value.to_string()),
                _ => {
                    check_user(&setting)?;
                    self.read.push(setting);
                }
            }
        }
        Ok(())
    }
}

/// Rejects a `user` directive with invalid rules. Checking here lets the error include the file and line.
fn check_user(setting: &Setting) -> Result<(), DirectiveError> {
    match &setting.value {
        Value::Lines(lines) if setting.directive.name == "user" => {
            lines.iter().try_for_each(|line| acl::check(line)).map_err(|error| DirectiveError {
                place: setting.place.clone(),
                name: "user".to_owned(),
                problem: Problem::Rule(error.to_string()),
            })
        }
        _ => Ok(()),
    }
}

/// Expands wildcards to the matching files, sorted by name. A path without wildcards is returned as is.
/// Matching nothing is not an error, so a drop-in directory may be empty.
fn expand(pattern: &Path) -> Vec<PathBuf> {
    let is_wild = |part: &OsStr| part.as_bytes().iter().any(|byte| b"*?[".contains(byte));
    if !is_wild(pattern.as_os_str()) {
        return vec![pattern.to_owned()];
    }
    let mut found = vec![PathBuf::new()];
    for part in pattern {
        if is_wild(part) {
            found = found.iter().flat_map(|folder| fitting(folder, part)).collect();
        } else {
            found.iter_mut().for_each(|path| path.push(part));
        }
    }
    found.retain(|path| path.is_file());
    found
}

/// The matching files in a directory. Hidden files are left out unless the pattern begins with a dot.
fn fitting(folder: &Path, pattern: &OsStr) -> Vec<PathBuf> {
    let hidden = |name: &OsStr| name.as_bytes().starts_with(b".");
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut names: Vec<_> = entries.map(|entry| entry.file_name()).collect();
    names
        .retain(|name| glob_match(pattern.as_bytes(), name.as_bytes()) && (hidden(pattern) || !hidden(name)));
    names.sort();
    names.iter().map(|name| folder.join(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        dir
    }

    fn read(dir: &Path, flags: &[&str]) -> Result<Settings, ConfigError> {
        let mut source = Source::new(dir);
        source.file(Path::new("redis.conf"))?;
        source.flags(&flags.iter().map(ToString::to_string).collect::<Vec<_>>())?;
        source.settings()
    }

    #[test]
    fn relative_paths_start_where_dir_says() {
        let dir = folder(&[
            ("redis.conf", "include first.conf\ndir data\ninclude first.conf\n"),
            ("first.conf", "timeout 1\nhz 20\n"),
            ("data/first.conf", "timeout 2\n"),
        ]);
        let settings = read(dir.path(), &["--dir", "../other"]);
        assert!(settings.unwrap_err().to_string().contains("data/../other (dir): No such file"));
        let settings = read(dir.path(), &[]).unwrap();
        assert_eq!((settings.number("timeout"), settings.number("hz")), (2, 20));
        let data = fs::canonicalize(dir.path().join("data")).unwrap();
        assert_eq!(settings.text("dir"), data.to_str().unwrap());
    }

    #[test]
    fn wildcards_include_what_there_is_in_order() {
        let dir = folder(&[
            ("redis.conf", "include none/*.conf\ninclude conf.?/*.conf\ninclude conf.d/[x]*\n"),
            ("conf.d/20.conf", "timeout 20\n"),
            ("conf.d/10.conf", "timeout 10\nhz 20\n"),
            ("conf.d/.30.conf", "timeout 30\n"),
            ("conf.d/40.conf/no-file", ""),
        ]);
        let settings = read(dir.path(), &[]).unwrap();
        assert_eq!((settings.number("timeout"), settings.number("hz")), (20, 20));
        fs::write(dir.path().join("redis.conf"), "include none/one.conf").unwrap();
        let error = read(dir.path(), &[]).unwrap_err().to_string();
        assert!(error.contains("none/one.conf (configuration): No such file"), "{error}");
    }

    #[test]
    fn flags_are_like_further_lines() {
        let dir = folder(&[("redis.conf", "save 900 1\ntimeout 1")]);
        let settings = read(dir.path(), &["--save", "60", "5", "--timeout 2"]).unwrap();
        assert_eq!(settings.get("save").unwrap().to_string(), "900 1 60 5");
        assert_eq!(settings.number("timeout"), 2);
        assert_eq!(read(dir.path(), &["--save", ""]).unwrap().get("save").unwrap().to_string(), "");
    }
}

//! The syntax of redis.conf and of the command line.

use super::{Directive, DirectiveError, Effect, Kind, Place, Problem, Value, find, parse_value};

/// A directive with its value, as a file or flag sets it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// Where the directive was written.
    pub place: Place,
    /// The directive.
    pub directive: &'static Directive,
    /// The parsed value.
    pub value: Value,
}

/// A quote is open at the end of the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unbalanced quotes")]
pub struct UnbalancedQuotes;

/// Splits a line into words, as Valkey does for its files and for inline commands.
///
/// White space separates words. `"..."` may have the escapes `\n \r \t \b \a \xHH \\ \"`, and `'...'` the escape `\'`.
/// Quoted and plain parts without white space between them are one word.
///
/// # Errors
/// If a quote is not closed.
pub fn split_args(line: &[u8]) -> Result<Vec<Vec<u8>>, UnbalancedQuotes> {
    let mut args = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() && rest.first() != Some(&0) {
        let (arg, after) = next_arg(rest)?;
        args.push(arg);
        rest = after.trim_ascii_start();
    }
    Ok(args)
}

fn next_arg(mut rest: &[u8]) -> Result<(Vec<u8>, &[u8]), UnbalancedQuotes> {
    let mut arg = Vec::new();
    loop {
        rest = match rest {
            [] | [0, ..] => return Ok((arg, &[])),
            [space, ..] if space.is_ascii_whitespace() => return Ok((arg, rest)),
            [b'"', quoted @ ..] => double_quoted(quoted, &mut arg)?,
            [b'\'', quoted @ ..] => single_quoted(quoted, &mut arg)?,
            [byte, after @ ..] => {
                arg.push(*byte);
                after
            }
        };
    }
}

fn double_quoted<'a>(mut rest: &'a [u8], arg: &mut Vec<u8>) -> Result<&'a [u8], UnbalancedQuotes> {
    loop {
        rest = match rest {
            [] => return Err(UnbalancedQuotes),
            [b'"', after @ ..] => return Ok(after),
            [b'\\', b'x', high, low, after @ ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                arg.push(hex(*high) * 16 + hex(*low));
                after
            }
            [b'\\', escaped, after @ ..] => {
                arg.push(match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'b' => 8,
                    b'a' => 7,
                    other => *other,
                });
                after
            }
            [byte, after @ ..] => {
                arg.push(*byte);
                after
            }
        };
    }
}

fn hex(digit: u8) -> u8 {
    match digit {
        b'0'..=b'9' => digit - b'0',
        _ => digit.to_ascii_lowercase() - b'a' + 10,
    }
}

fn single_quoted<'a>(mut rest: &'a [u8], arg: &mut Vec<u8>) -> Result<&'a [u8], UnbalancedQuotes> {
    loop {
        rest = match rest {
            [] => return Err(UnbalancedQuotes),
            [b'\'', after @ ..] => return Ok(after),
            [b'\\', b'\'', after @ ..] => {
                arg.push(b'\'');
                after
            }
            [byte, after @ ..] => {
                arg.push(*byte);
                after
            }
        };
    }
}

fn split_text(text: impl AsRef<[u8]>) -> Result<Vec<String>, Problem> {
    split_args(text.as_ref())
        .map_err(|UnbalancedQuotes| Problem::UnbalancedQuotes)?
        .into_iter()
        .map(|arg| String::from_utf8(arg).map_err(|_| Problem::NotUtf8))
        .collect()
}

/// Parses the text that follows the name of `directive` in a file.
///
/// An empty string is valid for some directives. For a repeatable directive, `text` contains all of its
/// lines.
pub(super) fn parse_text(directive: &Directive, text: &str) -> Result<Value, Problem> {
    if matches!(directive.kind, Kind::Lines { .. }) {
        let mut all = Vec::new();
        for line in text.lines().filter(|line| !line.trim().is_empty()) {
            let words = split_text(line)?;
            match parse_value(directive, &words.iter().map(String::as_str).collect::<Vec<_>>())? {
                Value::Lines(lines) => all.extend(lines),
                other => return Ok(other),
            }
        }
        return Ok(Value::Lines(all));
    }
    let args = split_text(text)?;
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    parse_value(directive, if args.is_empty() { &[""] } else { &args })
}

/// Rejects a non-default value for a directive that accepts only its default.
pub(super) fn accepted(directive: &Directive, value: Value) -> Result<Value, Problem> {
    match directive.effect {
        Effect::Refused(instead) if parse_text(directive, directive.default).as_ref() != Ok(&value) => {
            Err(Problem::Refused { instead })
        }
        _ => Ok(value),
    }
}

/// The lines of a file, without a byte order mark. If the file has no line feeds, carriage returns end its lines.
pub(super) fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let end = if text.contains(&b'\n') { b'\n' } else { b'\r' };
    text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text).split(move |byte| *byte == end)
}

/// Parses the text of a file in the syntax of redis.conf: one directive on each line, and comments that start with `#`.
///
/// `include` is returned like any other directive; the caller reads the included file at that point. Comments may be in any
/// encoding.
///
/// # Errors
/// The first problem, with file and line.
pub fn parse_file(text: impl AsRef<[u8]>, file: &str) -> Result<Vec<Setting>, DirectiveError> {
    let mut settings = Vec::new();
    for (line, number) in lines(text.as_ref()).zip(1..) {
        let line = line.trim_ascii();
        if line.is_empty() || line.starts_with(b"#") {
            continue;
        }
        let place = Place::File { file: file.to_owned(), line: number };
        let words = split_text(line).map_err(|problem| DirectiveError {
            place: place.clone(),
            name: String::new(),
            problem,
        })?;
        if let Some((name, args)) = words.split_first() {
            settings.push(setting(place, name, args)?);
        }
    }
    Ok(settings)
}

/// Parses command-line flags: `--name value value --other value`, or `"--name value"` as a single argument.
///
/// A boolean flag without a value means `yes`. Other flags take the next argument as their value even if it
/// looks like a flag.
///
/// # Errors
/// The first problem, with the name of the flag.
pub fn parse_flags<S: AsRef<str>>(argv: &[S]) -> Result<Vec<Setting>, DirectiveError> {
    let mut settings = Vec::new();
    let mut words = argv.iter().map(S::as_ref).peekable();
    while let Some(flag) = words.next() {
        let wrong = |problem| DirectiveError { place: Place::Flag, name: flag.to_owned(), problem };
        let mut args = flag.strip_prefix("--").map_or(Ok(Vec::new()), split_text).map_err(wrong)?;
        if args.is_empty() {
            return Err(wrong(Problem::NotAFlag));
        }
        let name = args.remove(0);
        let kind = super::lookup(&name).map(|directive| directive.kind);
        if args.is_empty() && !matches!(kind, None | Some(Kind::Bool | Kind::SavePoints | Kind::Lines { .. }))
        {
            args.extend(words.next().map(str::to_owned));
        }
        while let Some(arg) = words.next_if(|word| !word.starts_with("--")) {
            args.push(arg.to_owned());
        }
        if args.is_empty() && kind == Some(Kind::Bool) {
            args.push("yes".to_owned());
        }
        settings.push(setting(Place::Flag, &name, &args)?);
    }
    Ok(settings)
}

fn setting(place: Place, name: &str, args: &[String]) -> Result<Setting, DirectiveError> {
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    let parsed = find(name).and_then(|directive| {
        // As in Redis, a bare `save` removes all save points. Repeatable directives report missing arguments
        // themselves.
        if args.is_empty() && !matches!(directive.kind, Kind::SavePoints | Kind::Lines { .. }) {
            return Err(Problem::WrongNumberOfArguments { wanted: "at least one argument", got: 0 });
        }
        Ok((directive, accepted(directive, parse_value(directive, &args)?)?))
    });
    match parsed {
        Ok((directive, value)) => Ok(Setting { place, directive, value }),
        Err(problem) => {
            let commented = args.len() > 1 && args.iter().any(|arg| arg.starts_with('#'));
            let problem = if commented { Problem::CommentBehind } else { problem };
            Err(DirectiveError { place, name: name.to_owned(), problem })
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn split(line: &str) -> Option<Vec<String>> {
        let args = split_args(line.as_bytes()).ok()?;
        Some(args.into_iter().map(|arg| String::from_utf8(arg).unwrap()).collect())
    }

    #[test]
    fn lines_split_as_in_redis() {
        for (line, expected) in [
            ("set foo bar", Some(vec!["set", "foo", "bar"])),
            ("  a\t b  ", Some(vec!["a", "b"])),
            (r#"save """#, Some(vec!["save", ""])),
            (r#"a "b c\n\x41\"" 'd \' e'"#, Some(vec!["a", "b c\nA\"", "d ' e"])),
            (r"'\n'", Some(vec!["\\n"])),
            (r#"pre"quoted""#, Some(vec!["prequoted"])),
            (r#""open"#, None),
            (r#""a"b'c d' e"#, Some(vec!["abc d", "e"])),
            ("'a'b'", None),
            ("", Some(vec![])),
        ] {
            let expected = expected.map(|args| args.into_iter().map(str::to_owned).collect::<Vec<_>>());
            assert_eq!(split(line), expected, "{line}");
        }
    }

    fn file_error(text: &str) -> String {
        parse_file(text, "kv.conf").unwrap_err().to_string()
    }

    #[test]
    fn files_are_read_line_by_line() {
        let text = "# comment\nPORT 7000\n\n  save 900 1\nsave 300 10\r\nrequirepass \"a b\"\nslaveof h 1\n";
        let settings = parse_file(text, "kv.conf").unwrap();
        let shown: Vec<_> = settings.iter().map(|s| format!("{}={}", s.directive.name, s.value)).collect();
        assert_eq!(shown, ["port=7000", "save=900 1", "save=300 10", "requirepass=a b", "replicaof=h 1"]);
        assert_eq!(settings[0].place, Place::File { file: "kv.conf".into(), line: 2 });
        assert_eq!(parse_file("save", "kv.conf").unwrap()[0].value, Value::SavePoints(Vec::new()));
    }

    #[test]
    fn any_encoding_and_line_end_will_do() {
        let text = b"\xef\xbb\xbf# Gr\xfc\xdfe\r\n\tport\t7 \r\n#\xff\r\nlogfile 'a\xc3\xbc b'";
        let settings = parse_file(text, "kv.conf").unwrap();
        let shown: Vec<_> = settings.iter().map(|s| format!("{}={}", s.directive.name, s.value)).collect();
        assert_eq!(shown, ["port=7", "logfile=a\u{fc} b"]);
        assert_eq!(parse_file("# old\rport 7\rtimeout 1", "kv.conf").unwrap().len(), 2);
        let expected =
            "*** FATAL CONFIG FILE ERROR *** kv.conf:2: the text is not valid UTF-8; save the file as UTF-8";
        assert_eq!(parse_file(b"port 7\nlogfile \xfc", "kv.conf").unwrap_err().to_string(), expected);
    }

    #[test]
    fn errors_name_file_line_and_directive() {
        for (text, expected) in [
            (
                "\nappendfsync often",
                "kv.conf:2 'appendfsync': must be one of always, everysec, no; got \"often\"",
            ),
            ("maxmemori 1", "kv.conf:1 'maxmemori': is no directive; did you mean 'maxmemory'?"),
            (
                "loadmodule x.so arg",
                "kv.conf:1 'loadmodule': is not supported; remove the line and keep module data on a server \
                 that has the module, since the node cannot load modules",
            ),
            (
                "rename-command GET",
                "kv.conf:1 'rename-command': takes a command and its new name; got 1 arguments",
            ),
            ("logfile \"x", "kv.conf:1: unbalanced quotes"),
            ("save 60 1 # often", "kv.conf:1 'save': a comment must be on its own line, as in Redis"),
            ("port", "kv.conf:1 'port': takes at least one argument; got 0 arguments"),
            ("port 1\n\u{feff}port 2", "kv.conf:2 '\u{feff}port': is no directive; did you mean 'port'?"),
        ] {
            assert_eq!(file_error(text), format!("*** FATAL CONFIG FILE ERROR *** {expected}"));
        }
    }

    #[test]
    fn flags_take_values_up_to_the_next_flag() {
        let argv = ["--port", "7000", "--save", "", "--replicaof", "h", "1", "--appendonly", "--dir", "-x"];
        let settings = parse_flags(&argv).unwrap();
        let shown: Vec<_> = settings.iter().map(|s| format!("{}={}", s.directive.name, s.value)).collect();
        assert_eq!(shown, ["port=7000", "save=", "replicaof=h 1", "appendonly=yes", "dir=-x"]);
        let argv = ["--port 7000", "--save 900 1", "300", "10", "--requirepass", "--secret", "--save"];
        let settings = parse_flags(&argv).unwrap();
        let shown: Vec<_> = settings.iter().map(|s| format!("{}={}", s.directive.name, s.value)).collect();
        assert_eq!(shown, ["port=7000", "save=900 1 300 10", "requirepass=--secret", "save="]);
        for (argv, expected) in [
            (["-p", "7000"], "-p: expected a flag that starts with --, such as --port 6379"),
            (
                ["--rename-command", "--port"],
                "--rename-command: takes a command and its new name; got 0 arguments",
            ),
            (["--appendonly", "--port"], "--port: takes at least one argument; got 0 arguments"),
            (["--port", "--dir"], "--port: must be a whole number from 0 to 65535; got \"--dir\""),
            (["--port", "x"], "--port: must be a whole number from 0 to 65535; got \"x\""),
            (["7000", "--port"], "7000: expected a flag that starts with --, such as --port 6379"),
        ] {
            let error = parse_flags(&argv).unwrap_err().to_string();
            assert_eq!(error, format!("*** FATAL CONFIG ERROR *** {expected}"));
        }
    }

    proptest! {
        #[test]
        fn no_text_panics(text in "[ -~\n\"'\\\\]*") {
            let _ = parse_file(&text, "f");
            let _ = split_args(text.as_bytes());
        }
    }
}

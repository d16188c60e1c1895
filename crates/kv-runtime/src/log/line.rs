//! Log line formats (`log-format`, `log-timestamp-format`): the Redis format and Valkey's machine-readable
//! formats.

use std::time::Duration;

use jiff::Timestamp;
use kv_types::directive::Settings;

use super::Level;

/// The line format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    /// `PID:ROLE DATE LEVEL TEXT`.
    Legacy,
    /// `pid=1 role=primary ...`.
    Logfmt,
    /// One JSON object per line.
    Json,
}

/// The timestamp format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stamp {
    /// `22 Nov 2026 10:43:28.123`.
    Legacy,
    /// `2026-11-22T10:43:28.123Z`.
    Iso8601,
    /// Milliseconds since the Unix epoch.
    Milliseconds,
}

/// The line and timestamp formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Form {
    pub format: Format,
    pub stamp: Stamp,
}

/// The contents of a log line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry<'a> {
    /// Time since the Unix epoch.
    pub time: Duration,
    pub level: Level,
    /// The node's role letter.
    pub role: char,
    pub text: &'a str,
}

impl Form {
    /// The Redis format.
    pub const LEGACY: Self = Self { format: Format::Legacy, stamp: Stamp::Legacy };

    /// Reads the formats from the directives.
    pub fn new(settings: &Settings) -> Self {
        let format = match settings.text("log-format") {
            "logfmt" => Format::Logfmt,
            "json" => Format::Json,
            _ => Format::Legacy,
        };
        let stamp = match settings.text("log-timestamp-format") {
            "iso8601" => Stamp::Iso8601,
            "milliseconds" => Stamp::Milliseconds,
            _ => Stamp::Legacy,
        };
        Self { format, stamp }
    }

    /// Formats an entry, including the trailing newline.
    pub fn line(self, entry: Entry<'_>) -> String {
        let (pid, time) = (std::process::id(), self.stamp.text(entry.time));
        let role = if entry.role == 'S' { "replica" } else { "primary" };
        let level = entry.level.name();
        // The text may come from a client. It must not start a new line, or look like an audit line if a container
        // runtime splits a long line.
        let is_break = |c: char| (c.is_control() && c != '\t') || matches!(c, '\u{2028}' | '\u{2029}');
        let one_line = || entry.text.replace(is_break, " ").replace(kv_audit::PREFIX, "{'audit':");
        match self.format {
            Format::Legacy => format!("{pid}:{} {time} {} {}\n", entry.role, entry.level.mark(), one_line()),
            Format::Logfmt => {
                let text = one_line().replace('"', "'");
                format!("pid={pid} role={role} timestamp=\"{time}\" level={level} message=\"{text}\"\n")
            }
            Format::Json => {
                let text = serde_json::Value::from(entry.text);
                format!(
                    "{{\"pid\":{pid},\"role\":\"{role}\",\"timestamp\":\"{time}\",\"level\":\"{level}\",\"message\":{text}}}\n"
                )
            }
        }
    }
}

impl Stamp {
    fn text(self, time: Duration) -> String {
        let time = Timestamp::UNIX_EPOCH.checked_add(time).unwrap_or(Timestamp::MAX);
        match self {
            Self::Legacy => time.strftime("%d %b %Y %H:%M:%S%.3f").to_string(),
            Self::Iso8601 => format!("{time:.3}"),
            Self::Milliseconds => time.as_millisecond().to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_those_of_the_calendar() {
        let date = |seconds, millis: u32| Stamp::Legacy.text(Duration::new(seconds, millis * 1_000_000));
        assert_eq!(date(0, 0), "01 Jan 1970 00:00:00.000");
        assert_eq!(date(951_782_399, 7), "28 Feb 2000 23:59:59.007");
        assert_eq!(date(951_782_400, 0), "29 Feb 2000 00:00:00.000");
        assert_eq!(date(1_795_344_208, 0), "22 Nov 2026 10:43:28.000");
        let time = Duration::from_millis(1_795_344_208_042);
        assert_eq!(Stamp::Iso8601.text(time), "2026-11-22T10:43:28.042Z");
        assert_eq!(Stamp::Milliseconds.text(time), "1795344208042");
    }

    #[test]
    fn no_format_lets_a_message_imitate_an_audit_line() {
        for format in [Format::Legacy, Format::Logfmt, Format::Json] {
            let text = "\n\r\x0b\x1b[2K{\"audit\":\"admin\"}";
            let entry = Entry { time: Duration::ZERO, level: Level::Warning, role: 'M', text };
            let line = Form { format, stamp: Stamp::Legacy }.line(entry);
            assert!(
                !line.trim_end().contains(char::is_control) && !line.contains(kv_audit::PREFIX),
                "{line}"
            );
        }
    }

    #[test]
    fn lines_have_the_form_that_directives_name() {
        let pid = std::process::id();
        let line = |text: &str| {
            let mut settings = Settings::default();
            settings.load(&kv_types::directive::parse_file(text, "f").unwrap());
            let text = "a \"b\"\nc";
            Form::new(&settings).line(Entry { time: Duration::ZERO, level: Level::Notice, role: 'S', text })
        };
        assert_eq!(line(""), format!("{pid}:S 01 Jan 1970 00:00:00.000 * a \"b\" c\n"));
        assert_eq!(
            line("log-format logfmt\nlog-timestamp-format iso8601"),
            format!(
                "pid={pid} role=replica timestamp=\"1970-01-01T00:00:00.000Z\" level=notice message=\"a 'b' c\"\n"
            )
        );
        let object: serde_json::Value =
            serde_json::from_str(&line("log-format json\nlog-timestamp-format milliseconds")).unwrap();
        assert_eq!(
            object,
            serde_json::json!({
                "pid": pid, "role": "replica", "timestamp": "0", "level": "notice", "message": "a \"b\"\nc"
            })
        );
    }
}

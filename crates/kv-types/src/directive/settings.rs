//! The current values of all directives.

use std::collections::{BTreeMap, BTreeSet};

use super::{DIRECTIVES, Directive, Effect, OutputLimit, Setting, Value, lookup, syntax};

/// The values of all directives: the defaults, and later changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings(BTreeMap<&'static str, Value>);

impl Default for Settings {
    /// Sets every directive to its default.
    fn default() -> Self {
        let default = |directive: &'static Directive| {
            syntax::parse_text(directive, directive.default).ok().map(|value| (directive.name, value))
        };
        Self(DIRECTIVES.iter().filter_map(default).collect())
    }
}

impl Settings {
    /// Applies settings from a file or flags, in order.
    ///
    /// The first `save` replaces the defaults, later ones add to it, and an empty one clears the list.
    /// Directives of type [`Kind::Lines`](super::Kind::Lines) accumulate.
    pub fn load<'a>(&mut self, settings: impl IntoIterator<Item = &'a Setting>) {
        let mut seen = BTreeSet::new();
        for Setting { directive, value, .. } in settings {
            let first = seen.insert(directive.name);
            match (self.0.get_mut(directive.name), value) {
                (Some(Value::SavePoints(points)), Value::SavePoints(more)) if !first && !more.is_empty() => {
                    points.extend(more);
                }
                (Some(Value::Lines(lines)), Value::Lines(more)) => lines.extend(more.iter().cloned()),
                _ => self.set(directive, value.clone()),
            }
        }
    }

    /// Sets one value, as `CONFIG SET` does. Output limits change only for the named classes.
    pub fn set(&mut self, directive: &'static Directive, value: Value) {
        match (self.0.get_mut(directive.name), value) {
            (Some(Value::OutputLimits(limits)), Value::OutputLimits(new)) => merge_limits(limits, &new),
            (_, value) => {
                self.0.insert(directive.name, value);
            }
        }
    }

    /// The value of a directive, by its name or alias.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(lookup(name)?.name)
    }

    /// The value of a boolean directive, or `false` if there is no such directive.
    #[must_use]
    pub fn bool(&self, name: &str) -> bool {
        matches!(self.get(name), Some(Value::Bool(true)))
    }

    /// The value of an integer or size directive. Returns 0 if it is negative or there is no such directive.
    #[must_use]
    pub fn number(&self, name: &str) -> u64 {
        match self.get(name) {
            Some(Value::Integer(number)) => u64::try_from(*number).unwrap_or(0),
            Some(Value::Bytes(bytes)) => *bytes,
            _ => 0,
        }
    }

    /// A number of bytes, which may be given as a percentage of `whole`; 0 if there is no such directive.
    #[must_use]
    pub fn share(&self, name: &str, whole: u64) -> u64 {
        match self.get(name) {
            Some(Value::Percent(percent)) => whole / 100 * u64::from(*percent),
            _ => self.number(name),
        }
    }

    /// The output buffer limits for a client class (`normal`, `slave` or `pubsub`). Unlimited if not set.
    #[must_use]
    pub fn output_limit(&self, class: &'static str) -> OutputLimit {
        let limits = match self.get("client-output-buffer-limit") {
            Some(Value::OutputLimits(limits)) => limits.as_slice(),
            _ => &[],
        };
        let found = limits.iter().find(|limit| limit.class == class).copied();
        found.unwrap_or(OutputLimit { class, hard: 0, soft: 0, seconds: 0 })
    }

    /// Names of the ignored directives that are set to a non-default value.
    pub fn without_effect(&self) -> impl Iterator<Item = &'static str> {
        let idle = DIRECTIVES.iter().filter(|one| one.effect == Effect::None);
        idle.filter(|one| self.0.get(one.name) != syntax::parse_text(one, one.default).ok().as_ref())
            .map(|one| one.name)
    }

    /// The value of a string or enum directive. Empty if there is no such directive.
    #[must_use]
    pub fn text(&self, name: &str) -> &str {
        match self.get(name) {
            Some(Value::Text(text)) => text,
            Some(Value::Choice(choice)) => choice,
            _ => "",
        }
    }

    /// The lines of a repeatable directive. Empty if there is no such directive.
    #[must_use]
    pub fn lines(&self, name: &str) -> &[Vec<String>] {
        if let Some(Value::Lines(lines)) = self.get(name) { lines } else { &[] }
    }

    /// The arguments of a directive. Empty if there is no such directive.
    #[must_use]
    pub fn words(&self, name: &str) -> &[String] {
        if let Some(Value::Words(words)) = self.get(name) { words } else { &[] }
    }
}

fn merge_limits(limits: &mut Vec<OutputLimit>, new: &[OutputLimit]) {
    for limit in new {
        match limits.iter_mut().find(|old| old.class == limit.class) {
            Some(old) => *old = *limit,
            None => limits.push(*limit),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Place, parse_file, parse_value};
    use super::*;

    #[test]
    fn repeated_directives_add_up_as_in_redis() {
        let mut settings = Settings::default();
        assert_eq!(settings.get("save").unwrap().to_string(), "3600 1 300 100 60 10000");
        let file = "save 900 1\nsave 300 10\nport 1\nport 2\nclient-output-buffer-limit replica 1mb 1mb 1\n";
        settings.load(&parse_file(file, "f").unwrap());
        assert_eq!(settings.get("save").unwrap().to_string(), "900 1 300 10");
        assert_eq!(settings.number("port"), 2);
        assert_eq!(
            settings.get("client-output-buffer-limit").unwrap().to_string(),
            "normal 0 0 0 slave 1048576 1048576 1 pubsub 33554432 8388608 60"
        );
        let save = lookup("save").unwrap();
        settings.set(save, parse_value(save, &["60 5"]).unwrap());
        assert_eq!(settings.get("save").unwrap().to_string(), "60 5");
        settings.load(&parse_file("save 1 1\nsave \"\"", "f").unwrap());
        assert_eq!(settings.get("save").unwrap().to_string(), "");
    }

    #[test]
    fn lines_of_several_add_up_in_files_and_flags() {
        let renamed = |text: &str| {
            let directive = lookup("rename-command").unwrap();
            Setting { place: Place::Flag, directive, value: syntax::parse_text(directive, text).unwrap() }
        };
        let mut settings = Settings::default();
        settings.load(&[renamed("FLUSHALL \"\""), renamed("KEYS k")]);
        settings.load(&[renamed("CONFIG c\nDEBUG d\n")]);
        assert_eq!(
            settings.get("rename-command").unwrap().to_string(),
            "FLUSHALL \"\"\nKEYS k\nCONFIG c\nDEBUG d"
        );
        let Setting { directive, value, .. } = renamed("KEYS all");
        settings.set(directive, value);
        assert_eq!(settings.get("rename-command").unwrap().to_string(), "KEYS all");
    }

    #[test]
    fn what_was_set_and_does_nothing_is_named() {
        let mut settings = Settings::default();
        let file = "activedefrag yes\njemalloc-bg-thread yes\ntimeout 7\ncluster-announce-ip 10.0.0.1\n";
        settings.load(&parse_file(file, "f").unwrap());
        assert_eq!(settings.without_effect().collect::<Vec<_>>(), ["activedefrag"]);
    }

    #[test]
    fn short_reads() {
        let settings = Settings::default();
        assert!(settings.bool("protected-mode"));
        assert_eq!(settings.text("appendfsync"), "everysec");
        assert_eq!(settings.number("repl-backlog-size"), 1 << 20);
        assert_eq!(settings.text("no-such"), "");
        let mut settings = settings;
        settings.load(&parse_file("maxmemory-clients 5%", "f").unwrap());
        assert_eq!(
            (settings.share("maxmemory-clients", 2000), settings.share("maxmemory-clients", 0)),
            (100, 0)
        );
        assert_eq!(settings.share("repl-backlog-size", 0), 1 << 20);
        assert_eq!(settings.output_limit("pubsub").seconds, 60);
    }
}

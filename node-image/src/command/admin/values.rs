//! Parses `CONFIG SET` values. The errors use the wording of Redis and Valkey, because tools match on it.

use std::net::{Ipv4Addr, Ipv6Addr};

use kv_types::directive::{self, Directive, Kind, Problem, Value};

/// Parses `text` as a value for the directive, or returns the error message.
pub(super) fn parse(directive: &Directive, text: &str) -> Result<Value, String> {
    let value = directive::parse_value(directive, &[text]).map_err(|problem| match directive.name {
        "cluster-announce-hostname" | "cluster-announce-ip" => wrong_host(directive.name, text),
        _ => objection(directive.kind, text, &problem),
    })?;
    let separates = |letter: char| letter.is_ascii_control() || " ,=\"'\\".contains(letter);
    match (directive.name, &value) {
        ("latency-tracking-info-percentiles", Value::Words(words)) => {
            words.iter().map(|word| percentile(word)).collect::<Result<_, _>>().map(Value::Words)
        }
        ("cluster-announce-client-ipv4", _) if !text.is_empty() && text.parse::<Ipv4Addr>().is_err() => {
            Err("Invalid IPv4 address".to_owned())
        }
        ("cluster-announce-client-ipv6", _) if !text.is_empty() && text.parse::<Ipv6Addr>().is_err() => {
            Err("Invalid IPv6 address".to_owned())
        }
        ("cluster-announce-human-nodename", _) if text.contains(separates) => {
            Err("the name has an invalid character".to_owned())
        }
        _ => Ok(value),
    }
}

/// The error message for an invalid announced hostname or IP address.
fn wrong_host(name: &str, text: &str) -> String {
    let fits = text.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._".contains(letter));
    match (name, fits) {
        ("cluster-announce-ip", true) => "the address is too long",
        ("cluster-announce-ip", false) => "the address has an invalid character",
        (_, true) => "Hostnames must be less than 256 characters, and this server allows at most 253",
        (_, false) => "Hostnames may only contain alphanumeric characters, hyphens or dots",
    }
    .to_owned()
}

/// Validates a percentile and normalizes it to its shortest form.
fn percentile(word: &str) -> Result<String, String> {
    match word.parse::<f64>() {
        Ok(percent) if (0.0..=100.0).contains(&percent) => Ok(percent.to_string()),
        Ok(_) => {
            Err("latency-tracking-info-percentiles parameters should sit between [0.0,100.0]".to_owned())
        }
        Err(_) => Err("Invalid latency-tracking-info-percentiles parameters".to_owned()),
    }
}

fn objection(kind: Kind, text: &str, problem: &Problem) -> String {
    let between = |min: i64, max: i64| format!("argument must be between {min} and {max} inclusive");
    let is_percentage = || text.strip_suffix('%').is_some_and(|number| number.parse::<u64>().is_ok());
    match kind {
        Kind::Bool => "argument must be 'yes' or 'no'".to_owned(),
        Kind::Integer { min, max } if text.parse::<i64>().is_ok() => between(min, max),
        Kind::Integer { .. } => "argument couldn't be parsed into an integer".to_owned(),
        Kind::MemoryFrom(min) if directive::parse_memory(text).is_some() => {
            between(min.cast_signed(), i64::MAX)
        }
        Kind::Memory | Kind::MemoryFrom(_) => "argument must be a memory value".to_owned(),
        Kind::MemoryOrPercent if is_percentage() => {
            "percentage argument must be less or equal to 100".to_owned()
        }
        Kind::MemoryOrPercent => "argument must be a memory or percent value".to_owned(),
        Kind::Enum(choices) | Kind::SomeOf(choices) => {
            format!("argument(s) must be one of the following: {}", choices.join(", "))
        }
        Kind::SavePoints => "Invalid save parameters".to_owned(),
        Kind::EventFlags => "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.".to_owned(),
        Kind::OutputLimits => format!("{} in buffer limit configuration.", wrong_limit(text, problem)),
        _ => problem.to_string(),
    }
}

/// Describes which part of `client-output-buffer-limit` is invalid.
fn wrong_limit(text: &str, problem: &Problem) -> &'static str {
    let is_class = |word: &str| {
        ["normal", "replica", "slave", "pubsub"].iter().any(|class| word.eq_ignore_ascii_case(class))
    };
    match problem {
        Problem::WrongNumberOfArguments { .. } => "Wrong number of arguments",
        _ if text.split_ascii_whitespace().step_by(4).all(is_class) => {
            "Error in hard, soft or soft_seconds setting"
        }
        _ => "Invalid client class specified",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_value_is_told_what_is_wrong_with_it() {
        for (name, text, expected) in [
            ("port", "x", "couldn't be parsed into an integer"),
            ("port", "70000", "between 0 and 65535 inclusive"),
            ("proto-max-bulk-len", "1", "between 1048576 and"),
            ("proto-max-bulk-len", "1x", "a memory value"),
            ("maxmemory-clients", "300%", "less or equal to 100"),
            ("appendfsync", "x", "following: always, everysec, no"),
            ("client-output-buffer-limit", "normal 0", "Wrong number"),
            ("client-output-buffer-limit", "normal 0 0 0 master 0 0 0", "Invalid client class"),
            ("client-output-buffer-limit", "normal 0 0 x", "soft_seconds"),
            ("latency-tracking-info-percentiles", "50 nan", "between [0.0,100.0]"),
            ("latency-tracking-info-percentiles", "50 x", "Invalid"),
            ("dbfilename", "../x", "without a path"),
            ("cluster-announce-client-ipv4", "::1", "Invalid IPv4"),
            ("cluster-announce-client-ipv6", "127.0.0.1", "Invalid IPv6"),
            ("cluster-announce-ip", "a,b", "invalid character"),
            ("cluster-announce-human-nodename", "a b", "invalid character"),
            ("cluster-announce-hostname", "a?", "may only contain"),
            ("cluster-announce-hostname", &"a".repeat(254), "at most 253"),
        ] {
            let why = parse(directive::lookup(name).unwrap(), text).unwrap_err();
            assert!(why.contains(expected), "{name} {text}: {why}");
        }
    }
}

//! The diagnostic commands that a report sends to nodes, and the filters for their replies.

use super::redact::{HIDDEN, Redactor, is_plain_directive};
use crate::client::Reply;

/// A command, its output file, and the function that renders its reply.
pub(super) type Question = (&'static [&'static str], &'static str, fn(&Reply, &Redactor) -> String);

pub(super) const QUESTIONS: [Question; 6] = [
    (&["INFO", "everything"], "info.txt", info),
    (&["CLUSTER", "NODES"], "cluster-nodes.txt", |reply, _| reply.text().into_owned()),
    (&["CONFIG", "GET", "*"], "config.txt", config),
    (&["SLOWLOG", "GET", "128"], "slowlog.txt", slowlog),
    (&["LATENCY", "LATEST"], "latency.txt", |reply, _| {
        String::from_utf8_lossy(&reply.formatted()).into_owned()
    }),
    (&["CLIENT", "LIST"], "clients.txt", clients),
];

fn lines(lines: impl Iterator<Item = String>) -> String {
    lines.map(|line| line + "\n").collect()
}

/// Redacts `INFO` output. Error statistics are keyed by the error's first word, which a script may have taken
/// from user data.
fn info(reply: &Reply, redactor: &Redactor) -> String {
    const CODES: &str = "ERR WRONGTYPE MOVED ASK CROSSSLOT CLUSTERDOWN TRYAGAIN LOADING BUSY BUSYKEY BUSYGROUP NOGROUP NOSCRIPT NOTBUSY \
                         UNKILLABLE NOAUTH WRONGPASS NOPERM NOPROTO READONLY MASTERDOWN NOREPLICAS UNCERTAIN MISCONF OOM EXECABORT UNBLOCKED";
    let line = |line: &str| match line.strip_prefix("errorstat_").and_then(|rest| rest.rsplit_once(':')) {
        Some((code, count)) if !CODES.split(' ').any(|known| known == code) => {
            format!("errorstat_{HIDDEN}:{count}")
        }
        _ => redactor.message(line),
    };
    lines(reply.text().lines().map(line))
}

fn config(reply: &Reply, _: &Redactor) -> String {
    let directive = |pair: &[Reply]| {
        let [name, value] = pair else { return None };
        let is_shown = is_plain_directive(&name.text()) || value.bytes().is_empty();
        Some(format!("{} {}", name.text(), if is_shown { value.text() } else { HIDDEN.into() }))
    };
    let mut directives: Vec<_> = reply.items().chunks(2).filter_map(directive).collect();
    directives.sort();
    lines(directives.into_iter())
}

/// Formats the slow log with only the name and argument count of each command.
fn slowlog(reply: &Reply, _: &Redactor) -> String {
    let entry = |entry: &Reply| {
        let number = |index| entry.at(index).integer().unwrap_or_default();
        let (time, words) = (kv_engine::certificates::date(number(1)), entry.at(3));
        let arguments = words.items().len().saturating_sub(1);
        format!(
            "{time} {} us {} with {arguments} arguments, from {}",
            number(2),
            words.at(0).text(),
            entry.at(4).text()
        )
    };
    lines(reply.items().iter().map(entry))
}

/// Formats the client list without client names, which are arbitrary user input.
fn clients(reply: &Reply, _: &Redactor) -> String {
    const MAX: usize = 1000;
    let client = |line: &str| {
        line.split(' ').filter(|field| !field.starts_with("name=")).collect::<Vec<_>>().join(" ")
    };
    let text = reply.text();
    let more = text.lines().count().checked_sub(MAX).filter(|more| *more > 0);
    lines(text.lines().take(MAX).map(client).chain(more.map(|more| format!("and {more} more"))))
}

//! Reads the audit lines in the log of a node or proxy.

use serde_json::Value;

use crate::eventually;

/// The complete audit lines.
pub fn lines(log: &str) -> Vec<Value> {
    let lines =
        log.split_inclusive('\n').filter(|line| line.starts_with(r#"{"audit":"#) && line.ends_with('\n'));
    lines.map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Each line's values on one line, without those that identify the time and the connection.
pub fn events(log: &str) -> Vec<String> {
    let describe = |line: &Value| {
        let fields =
            ["audit", "outcome", "user", "method", "command", "context", "reason"].map(|name| &line[name]);
        let values = fields.into_iter().chain(line["objects"].as_array().into_iter().flatten());
        values.filter_map(Value::as_str).collect::<Vec<_>>().join(" ")
    };
    lines(log).iter().map(describe).collect()
}

/// Waits for the last of the `expected` [`events`], one per line, and asserts that the log has exactly these.
#[track_caller]
pub fn expect(log: impl Fn() -> String, expected: &str) {
    let expected: Vec<_> = expected.trim().lines().map(str::trim).collect();
    let last = *expected.last().unwrap();
    let found = eventually(last, || Some(events(&log())).filter(|all| all.iter().any(|event| event == last)));
    assert_eq!(found, expected);
}

/// The number of events with this type and outcome that were written, and the number that were suppressed.
pub fn count(log: &str, kind: &str, outcome: &str) -> (u64, u64) {
    let lines: Vec<_> = lines(log).into_iter().filter(|line| line["outcome"] == outcome).collect();
    let summaries = lines.iter().filter(|line| line["event"] == kind);
    let suppressed = summaries.map(|line| line["count"].as_u64().unwrap()).sum();
    (lines.iter().filter(|line| line["audit"] == kind).count() as u64, suppressed)
}

//! The `health` lines of a test case, which set the results of the health checks in shard 0.
//!
//! | line | meaning |
//! |---|---|
//! | `health 1 0=starved 2=ok` | the verdicts of node 1 on nodes 0 and 2: `ok`, `uncertain`, `suspect` or a symptom |
//! | `health 1 probed=ok` | the operator's verdict on node 1 |
//! | `health 1 proxies=ok,unreachable` | the verdicts of all proxies on node 1 |
//! | `health 1 replication=stalled age=4000` | its replication problem (`none`, `stalled`, `lagging`), and the age of its data |
//! | `health 1 up-to-date=yes` | it has the writes that its master's heartbeats have announced |
//! | `health 1 master-unusable=yes` | its master has long answered no probe |
//! | `health 1 strained=yes` | it has recently kept requests or new connections waiting |
//! | `health 1 revocation=active` | `allowed`, `active` or `backing-off` |

use kv_plan::spec::PlannerSpec;
use kv_protocol::health::{HealthReport, ReplicationProblem, Revocation, Symptom, Verdict};

use crate::scene::{id, number, pairs};

fn verdict(text: &str) -> Verdict {
    Verdict::Unhealthy(match text {
        "ok" => return Verdict::Healthy,
        "uncertain" => return Verdict::Uncertain,
        "suspect" => return Verdict::Suspect,
        "recovering" => return Verdict::Recovering(Symptom::Slow),
        "unreachable" => Symptom::Unreachable,
        "slow" => Symptom::Slow,
        "starved" => Symptom::Starved,
        "overloaded" => Symptom::Overloaded,
        other => panic!("no such verdict: {other}"),
    })
}

pub fn set(spec: &mut PlannerSpec, node: &str, words: &[&str]) {
    let evidence = spec.health.entry(id(0, node)).or_default();
    let report = evidence
        .report
        .get_or_insert(HealthReport { revocation: Revocation::Allowed, ..HealthReport::default() });
    for (key, value) in pairs(words) {
        match (key, value) {
            ("probed", _) => evidence.probed = verdict(value),
            ("proxies", _) => {
                let named = |(index, text)| (format!("proxy-{index}"), verdict(text));
                evidence.proxies = value.split(',').enumerate().map(named).collect();
            }
            ("up-to-date", _) => report.is_up_to_date = value == "yes",
            ("master-unusable", _) => report.is_master_unusable = value == "yes",
            ("strained", _) => report.was_strained = value == "yes",
            ("age", _) => evidence.data_age_ms = Some(number(value)),
            ("replication", "none") => report.replication = None,
            ("replication", "stalled") => report.replication = Some(ReplicationProblem::Stalled),
            ("replication", "lagging") => report.replication = Some(ReplicationProblem::Lagging),
            ("revocation", "allowed") => report.revocation = Revocation::Allowed,
            ("revocation", "active") => report.revocation = Revocation::Active,
            ("revocation", "backing-off") => report.revocation = Revocation::BackingOff,
            _ => _ = report.verdicts.insert(id(0, key), verdict(value)),
        }
    }
}

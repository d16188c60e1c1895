//! `conflicts`: the keys of an active-active cluster whose writes have lost against those of another site.

use std::process::ExitCode;

use kv_core::sites::Mode;
use kv_crdt::protocol::Conflict;
use serde_json::{Value, json};

use super::Who;
use super::pool::Pool;
use super::scope::Join;
use crate::cli::reach::Reach;
use crate::cli::show::{Format, columns, words};
use crate::cli::{Failure, print};
use crate::crd::Sites;
use crate::engine::moment;

/// The arguments of `conflicts`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(in crate::cli) struct Conflicts {
    #[command(flatten)]
    who: Who,
    /// Form of the output.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
}

impl Conflicts {
    /// Prints those of all shards, the latest first. Fails unless all masters answer.
    pub(in crate::cli) async fn run(self, reach: &impl Reach) -> Result<ExitCode, Failure> {
        let (cluster, nodes) = futures::try_join!(reach.cluster(), reach.nodes())?;
        if cluster.spec.added::<Sites>().is_none_or(|sites| sites.mode != Mode::ActiveActive) {
            return Err("the cluster has no conflicts: spec.sites.mode is not ActiveActive".into());
        }
        let mut pool = Pool::new(reach, self.who.login(reach, &cluster).await?, nodes, Vec::new());
        let mut all = Vec::new();
        for (node, reply) in
            pool.at_masters(&[b"SITESYNC".to_vec(), b"CONFLICTS".to_vec()], Join::Concat).await?
        {
            if let Some(why) = reply.error() {
                return Err(format!("{node} does not list its conflicts: {why}").into());
            }
            let listed = serde_json::from_slice::<Vec<Conflict>>(reply.bytes());
            all.extend(listed.map_err(|why| format!("the answer of {node} is not understood: {why}"))?);
        }
        all.sort_by_key(|conflict| std::cmp::Reverse(conflict.time_ms));
        match self.output {
            Format::Table if all.is_empty() => print("No write has lost against another lately.")?,
            Format::Table => print(&table(&all).join("\n"))?,
            format => format.print(&json!({ "conflicts": all.iter().map(described).collect::<Value>() }))?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

const fn kind(conflict: &Conflict) -> &'static str {
    if conflict.is_of_types { "type" } else { "value" }
}

/// Whether the write that lost is the one that this site had, or the one that came from another.
const fn loser(conflict: &Conflict) -> &'static str {
    if conflict.lost_here { "present" } else { "incoming" }
}

fn described(conflict: &Conflict) -> Value {
    let Conflict { time_ms, db, key, element, .. } = conflict;
    let time = moment(*time_ms).to_string();
    json!({ "time": time, "database": db, "key": key, "element": element, "kind": kind(conflict), "lost": loser(conflict) })
}

fn table(conflicts: &[Conflict]) -> Vec<String> {
    let row = |conflict: &Conflict| {
        let Conflict { time_ms, db, key, element, .. } = conflict;
        let (time, key) = (format!("{:.0}", moment(*time_ms)), format!("\"{key}\""));
        let element = element.as_ref().map_or_else(|| "-".to_owned(), |element| format!("\"{element}\""));
        words(&[&time, &db.to_string(), &key, &element, kind(conflict), loser(conflict)])
    };
    let head = words(&["TIME", "DB", "KEY", "ELEMENT", "KIND", "LOST"]);
    columns(&std::iter::once(head).chain(conflicts.iter().map(row)).collect::<Vec<_>>())
}

//! The `conflicts` command, which lists the keys in an active-active cluster for which a write lost a
//! conflict with another site's write.

use std::process::ExitCode;

use kv_crdt::protocol::Conflict;
use kv_engine::moment;
use kv_protocol::sites::Mode;
use serde_json::{Value, json};

use super::Who;
use super::pool::Pool;
use super::scope::Join;
use crate::reach::Reach;
use crate::show::{Format, columns, words};
use crate::{Failure, print};

/// The arguments of `conflicts`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Conflicts {
    #[command(flatten)]
    who: Who,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
}

impl Conflicts {
    /// Prints the conflicts from all shards, newest first. Fails unless all masters reply.
    pub(crate) async fn run(self, reach: &impl Reach) -> Result<ExitCode, Failure> {
        let (cluster, nodes) = futures::try_join!(reach.cluster(), reach.nodes())?;
        if cluster.spec.sites.as_ref().is_none_or(|sites| sites.mode != Mode::ActiveActive) {
            return Err("the cluster has no conflicts: spec.sites.mode is not ActiveActive".into());
        }
        let mut pool = Pool::new(reach, self.who.login(reach, &cluster).await?, nodes, Vec::new());
        let mut all = Vec::new();
        for (node, reply) in
            pool.at_masters(&[b"SITESYNC".to_vec(), b"CONFLICTS".to_vec()], Join::Concat).await?
        {
            if let Some(why) = reply.error() {
                return Err(format!("cannot list the conflicts on {node}: {why}").into());
            }
            let listed = serde_json::from_slice::<Vec<Conflict>>(reply.bytes());
            all.extend(listed.map_err(|why| format!("cannot parse the reply from {node}: {why}"))?);
        }
        all.sort_by_key(|conflict| std::cmp::Reverse(conflict.time_ms));
        match self.output {
            Format::Table if all.is_empty() => print("No recent write conflicts.")?,
            Format::Table => print(&table(&all).join("\n"))?,
            format => format.print(&json!({ "conflicts": all.iter().map(described).collect::<Value>() }))?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

const fn kind(conflict: &Conflict) -> &'static str {
    if conflict.is_of_types { "type" } else { "value" }
}

/// Whether the losing write was already present at this site or arrived from another site.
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

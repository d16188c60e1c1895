//! Makes a shard's only node persist its data before the operator restarts it. The node may be running without an AOF,
//! whatever the spec says now, and saving at shutdown could take longer than the grace period.

use kv_plan::spec::PlannerSpec;
use kv_plan::{Action, Observed, Template};

use super::{HOLD_MS, Save, hibernation, hold};
use crate::client::{ClientError, Request};
use crate::prober::{NodeHandle, Prober};

pub(crate) struct FinalSave {
    name: String,
    node: NodeHandle,
    pause: Request,
    /// Whether the user has turned off saving at shutdown, so that a failed save does not block the restart.
    is_optional: bool,
}

impl FinalSave {
    /// Returns the save that must precede `action`, if the action restarts a master that has no replicas.
    pub(crate) fn before(
        action: &Action,
        spec: &PlannerSpec,
        observed: &Observed,
        prober: &Prober,
    ) -> Option<Self> {
        let Action::Replace { node, template: Template::Outdated } = action else { return None };
        let options = spec.config.get("shutdown-on-sigterm").map_or("", String::as_str);
        let is_optional = options.split_whitespace().any(|option| option.eq_ignore_ascii_case("nosave"));
        let report = hibernation::answering(observed).find(|report| spec.durable && report.name == *node)?;
        // A node that replicates from an external source can resync, and its stream cannot be paused.
        report.config.as_ref().filter(|config| config.members.len() == 1 && config.source.is_none())?;
        Some(Self {
            name: node.clone(),
            node: prober.node(report.id)?,
            pause: hold(report, HOLD_MS)?,
            is_optional,
        })
    }

    /// Returns whether the node may be restarted. Until then, writes are paused so that the snapshot can catch up.
    pub(crate) async fn run(self) -> Result<bool, ClientError> {
        match self.node.persist().await {
            Save::At(_) | Save::Unsupported => Ok(true),
            Save::Pending | Save::Cancelled => self.node.call(&self.pause).await.map(|()| false),
            Save::Failed(_) if self.is_optional => Ok(true),
            Save::Failed(why) => Err(ClientError::Protocol {
                node: self.name,
                command: "KV PERSIST, so a restart would lose its data: repair or expand its volume, add a replica, or set shutdown-on-sigterm to nosave",
                why,
            }),
        }
    }
}

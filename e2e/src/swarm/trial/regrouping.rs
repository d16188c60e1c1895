//! Adds and removes a key group whose keys exist.

use serde_json::json;

use super::Trial;
use crate::cluster::view::View;
use crate::swarm::failure::Result;
use crate::swarm::feature::Feature;
use crate::swarm::plan::{KEY_GROUP, Round, TEMPORARY_GROUP};

impl Trial<'_> {
    fn has_temporary_group(&self) -> bool {
        self.exercised.contains(&Feature::Regrouping)
    }

    /// Spreads the group's keys over several shards before the group is added.
    pub(super) async fn prepare_regrouping(&mut self) -> Result<()> {
        if self.has_temporary_group() {
            return Ok(());
        }
        if self.main.shards() == 1 {
            self.main.patch(json!({"shards": 2})).await?;
            self.main.settled().await?;
        }
        self.note("loading the group");
        self.workload.store(&self.main.endpoint, 0, &self.workload.generator.temporary_group()).await
    }

    /// Starts the change at all sites. Half of the rounds wait for the migration, so that faults hit every stage.
    pub(super) async fn regroup(&mut self, round: Round) -> Result<()> {
        let groups =
            [(KEY_GROUP, self.plan.has(Feature::KeyGroups)), (TEMPORARY_GROUP, !self.has_temporary_group())];
        let groups: Vec<_> = groups
            .iter()
            .filter(|(_, is_wanted)| *is_wanted)
            .map(|(prefix, _)| json!({"prefix": prefix}))
            .collect();
        for site in std::iter::once(&mut self.main).chain(&mut self.peer) {
            site.patch(json!({"keyGroups": groups})).await?;
        }
        if round.delay_ms.is_multiple_of(2) {
            let has_begun = |view: &View| view.holds("Rebalancing") || self.main.is_settled(view);
            self.main.wait("the key migration", has_begun).await?;
        }
        Ok(())
    }
}

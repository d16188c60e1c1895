//! Side effects of data loss handling: persists the record of shards with data, removes obsolete
//! confirmations and reports shards that started empty.

use std::sync::Arc;

use kv_api::annotations::{Annotations, consent, founded, of_shards, restarts};
use kv_plan::Plan;

use super::Started;
use crate::ClusterEngine;
use crate::jobs::{Done, Job, JobError};
use crate::provider::Platform;

impl<P: Platform + 'static> ClusterEngine<P> {
    pub(crate) fn settle_losses(&mut self, annotations: &Annotations, plan: &Plan, started: Vec<Started>) {
        for Started { config, message } in started {
            self.reporter.event(Some(config.shard), true, "StartedEmpty", message);
            self.reporter.note_loss(&config);
        }
        match self.losses.due_record(annotations, plan, &self.identity.uid.0) {
            Some(text) => {
                // Only retries are delayed. A changed record is written immediately, because a shard accepts
                // writes before it is recorded as having data.
                let change = Some((annotations.get(founded::ANNOTATION).cloned(), text.clone()));
                if self.losses.last_change != change {
                    self.jobs.resume(Job::Record);
                }
                if self.start_swap(Job::Record, annotations, founded::ANNOTATION.to_owned(), Some(text)) {
                    self.losses.last_change = change;
                }
            }
            None => _ = self.reporter.failures.remove(&Job::Record),
        }
        let consents = of_shards(annotations, consent::PREFIX);
        self.reporter
            .failures
            .retain(|job, _| !matches!(job, Job::Consent(index) if !consents.contains_key(index)));
        for (index, value) in consents {
            if self.losses.is_spent(index, plan)
                && self.start_swap(Job::Consent(index), annotations, consent::annotation(index), None)
                && self.losses.used.get(&index) != Some(value)
            {
                let text = format!(
                    "the annotation {} was ignored and removed: the shard has lost no data, or the value \
                     does not match the one in the Degraded condition",
                    consent::annotation(index)
                );
                self.reporter.event(Some(index), true, "ConsentIgnored", text);
            }
        }
    }

    /// Updates the annotation that tells the next operator which restarts have been reported.
    pub(crate) fn store_checked_restarts(&mut self) {
        let record = self.reporter.checked_restarts(&self.identity.uid.0);
        let Some((record, annotations)) = record.zip(self.provider.annotations()) else { return };
        if restarts::Record::read(&annotations).map_or(!record.checked.is_empty(), |stored| stored != record)
        {
            let text = serde_json::to_string(&record).ok();
            self.start_swap(Job::Restarts, &annotations, restarts::ANNOTATION.to_owned(), text);
        }
    }

    /// Starts a job that updates an annotation by compare-and-swap. Returns whether the job was started.
    pub(crate) fn start_swap(
        &mut self,
        job: Job,
        annotations: &Annotations,
        name: String,
        value: Option<String>,
    ) -> bool {
        let (provider, before) = (Arc::clone(&self.provider), annotations.get(&name).cloned());
        self.jobs.start(job, async move {
            provider
                .swap_annotation(&name, before.as_deref(), value.as_deref())
                .await
                .map_err(JobError::Provider)?;
            Ok(Done::Granted)
        })
    }
}

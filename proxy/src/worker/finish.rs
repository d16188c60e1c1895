//! Delivers job replies to the client in order.

use kv_data::command::Args;

use super::client::Phase;
use super::job::{Finish, Job, Route, Then};
use super::serve::Serve;
use crate::pipeline::Outcome;
use crate::plan::{Combine, Merge};
use crate::stats::{Failure, Slow};
use crate::traffic::DISCONNECTED;
use crate::wire;

impl Serve<'_> {
    /// Delivers the completed jobs at the front of the pipeline. Returns whether there were any.
    #[inline]
    pub fn deliver(&mut self) -> bool {
        let mut has_delivered = false;
        while self.client.phase != Phase::Broken
            && let Some((mut job, outcome)) = self.busy.pipeline.pop()
        {
            let reply = match outcome {
                Outcome::Reply(reply) => reply,
                failure => self.failed(&mut job, &failure),
            };
            self.complete(job, &reply);
            has_delivered = true;
        }
        has_delivered
    }

    #[cold]
    fn failed(&mut self, job: &mut Job, outcome: &Outcome) -> Vec<u8> {
        let cause = std::mem::take(&mut job.more().cause);
        if *outcome == Outcome::Overtaken {
            job.failure = Failure::Unavailable;
            return wire::error(
                "TRYAGAIN a node rejected this request, and then ran a later write to the same key",
            );
        }
        // Close the connection, as a failed standalone server would. Job queue workers recover from a
        // disconnect, but exit on an error reply.
        if job.traits.blocks || job.is_transaction() {
            self.count_error(Failure::Uncertain, DISCONNECTED);
            self.client.reach(Phase::Broken);
            return Vec::new();
        }
        wire::error(format!(
            "UNCERTAIN the reply to this write was lost, so it may or may not have run: {cause}"
        ))
    }

    /// Handles the reply to the first job.
    #[inline]
    pub fn complete(&mut self, mut job: Job, reply: &[u8]) {
        self.busy.request_bytes -= job.spilled();
        self.busy.reply_estimate = reply.len().max(self.busy.reply_estimate / 8 * 7);
        let then = std::mem::replace(&mut job.then, Then::Reply);
        self.use_reply(&job, then, reply);
        // `ASKING` consumed the `CLIENT CACHING` flag, so the node is not tracking the keys that it returned.
        if job.more.is_some_and(|more| more.preface.is_some() && matches!(more.redirect, Some((_, true)))) {
            self.invalidate_all();
        }
    }

    #[inline]
    fn use_reply(&mut self, job: &Job, then: Then, reply: &[u8]) {
        match then {
            Then::Reply => self.emit(job, reply),
            Then::Push => self.busy.output.extend_from_slice(reply),
            Then::Gather => self.gather(reply),
            Then::Finish(finish) => self.finish(job, *finish, reply),
        }
    }

    /// Stores the reply to one part. A skipped node has an empty reply, which is ignored.
    pub fn gather(&mut self, reply: &[u8]) {
        if !reply.is_empty() {
            self.busy.gathered.0.push(reply.to_vec());
            self.busy.gathered.1 += reply.len();
        }
    }

    fn finish(&mut self, job: &Job, finish: Finish, reply: &[u8]) {
        if let (Finish::Become { profile, .. }, Route::Login) = (&finish, &job.route) {
            self.audit_password(profile.identity.user(), reply);
        }
        match finish {
            Finish::Merge { merge, writes } => {
                self.gather(reply);
                let (parts, _) = std::mem::take(&mut self.busy.gathered);
                let reply = merge.apply(&parts, writes, self.client.protocol(), &self.hub.shared.budget);
                drop(parts);
                let command = self.hub.view.table.get(job.command).filter(|_| reply.starts_with(b"+"));
                match command.map(|command| command.name.as_str()) {
                    Some("script|flush") => self.forget_scripts(),
                    Some("config|resetstat") => self.reset_traffic(),
                    Some("config|set") => self.note_directives(job),
                    _ => {}
                }
                if self.hub.view.table.get(job.command).is_some_and(|it| it.name.starts_with("acl|")) {
                    self.expire_rights();
                }
                self.emit(job, &reply);
            }
            Finish::Values { origins, .. } => {
                self.finish(job, Finish::Merge { merge: Merge::Values(origins), writes: false }, reply);
            }
            Finish::Items(items) => {
                let start = self.begin_items(items, wire::array_header(reply), job.traits.is_muted);
                let bytes = start.and_then(|start| reply.get(start..)).filter(|_| !job.traits.is_muted);
                self.use_reply(job, items.then(), bytes.unwrap_or_default());
            }
            Finish::Rejoin { count, merge, writes, then } => {
                self.gather(reply);
                let (all, bytes) = &mut self.busy.gathered;
                let parts = all.split_off(all.len().saturating_sub(count));
                *bytes -= parts.iter().map(Vec::len).sum::<usize>();
                let reply = merge.apply(&parts, writes, self.client.protocol(), &self.hub.shared.budget);
                self.use_reply(job, then, &reply);
            }
            Finish::Read(read) => {
                self.gather(reply);
                let (replies, _) = std::mem::take(&mut self.busy.gathered);
                self.submit_read(*read, &replies);
            }
            Finish::Pops(pops) => {
                if self.ends_pops(pops, reply) {
                    self.emit(job, reply);
                }
            }
            Finish::Implicit => self.learn_openness(reply),
            Finish::Right(form) => self.learn_right(form, reply),
            Finish::Databases => self.learn_databases(reply),
            Finish::Flush(flushed) => {
                if !self.flush_again(flushed, reply) {
                    self.finish(
                        job,
                        Finish::Merge { merge: Merge::Combine(Combine::First), writes: true },
                        &[],
                    );
                }
            }
            // The reply to this part was lost, and the client only sees a disconnect.
            Finish::Subtransaction if self.client.phase == Phase::Broken => {}
            Finish::Subtransaction => {
                self.gather(reply);
                if let Some(reply) = self.end_part(job) {
                    self.emit(job, &reply);
                }
            }
            Finish::Multi => self.begin_transaction(reply),
            _ if wire::error_text(reply).is_some() => {
                self.emit(job, reply);
                // Close the client, so that pipelined requests do not run as the wrong user, in the wrong
                // database or without their WATCH.
                if job.failure == Failure::Unavailable && !matches!(finish, Finish::Permit(_)) {
                    self.count_abandoned_requests(0);
                    self.client.reach(Phase::Closing);
                } else if let Finish::Become { profile, .. } = finish
                    && profile.identity.db != self.client.profile.identity.db
                {
                    self.check_databases();
                }
            }
            Finish::Become { profile, greeting } => self.assume(profile, greeting),
            Finish::Watch => {
                self.note_watch(job);
                self.emit(job, reply);
            }
            Finish::Permit(words) => {
                self.run_permitted(Args::new(&words.iter().map(Vec::as_slice).collect::<Vec<_>>()))
            }
        }
    }

    /// Writes a reply to the client and updates the statistics.
    #[inline]
    fn emit(&mut self, job: &Job, reply: &[u8]) {
        if !job.traits.is_muted {
            self.busy.output.extend_from_slice(reply);
        }
        if reply.first() == Some(&b'-') {
            self.count_error_reply(job.failure, Some(job.command), reply);
        } else if job.is_transaction() {
            self.count_errors_in_transaction(reply);
        }
        if !job.traits.blocks {
            let took = self.hub.now.saturating_sub(job.since);
            self.hub.stats.count_latency(took);
            if took >= self.hub.slow_log_over {
                self.note_slow(job, took);
            }
        }
    }

    #[cold]
    fn note_slow(&mut self, job: &Job, took: u64) {
        // Under overload every request is slow, so rate-limit the slow log to avoid adding more load.
        if self.hub.stats.slow.front().is_some_and(|last| last.ended == self.hub.now && last.took >= took) {
            return;
        }
        let words = if matches!(job.route, Route::Slot(_)) { job.words() } else { Vec::new() };
        let args = Args::new(&words);
        let place = self.hub.view.table.find(args).and_then(|command| command.keys(args).first().copied());
        let key = place.map(|place| args.at(place).to_vec());
        self.hub.stats.note_slow(Slow {
            ended: self.hub.now,
            took,
            command: job.command,
            key,
            client: self.client.me.id,
            address: self.client.address.to_string(),
            name: self.client.names.as_ref().map(|names| names.name.as_bytes().to_vec()).unwrap_or_default(),
        });
    }
}

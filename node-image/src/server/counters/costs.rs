//! What the commands for each slot have cost (`cluster-slot-stats-enabled`), for `CLUSTER SLOT-STATS`.

use std::time::Instant;

use kv_core::slot::{SLOT_COUNT, Slot};

use crate::command::{Args, CommandSpec};
use crate::server::{ClientKey, Server};

/// The sums for one slot.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Costs {
    /// The time for which its commands ran.
    pub(crate) nanos: u64,
    /// The size of the requests.
    pub(crate) bytes_in: u64,
    /// The size of the replies, and of what the commands added for each replica.
    pub(crate) bytes_out: u64,
}

/// The size of a request that is sent as an array of strings.
fn encoded_len(args: Args<'_>) -> u64 {
    let head = |number: usize| "*\r\n".len() + itoa::Buffer::new().format(number).len();
    let words: usize = args.all().iter().map(|word| head(word.len()) + word.len() + "\r\n".len()).sum();
    (head(args.len()) + words) as u64
}

impl Server {
    /// Runs a command for a slot, and adds what it costs.
    #[cold]
    pub(in crate::server) fn run_measured(
        &mut self,
        slot: Slot,
        key: ClientKey,
        spec: &'static CommandSpec,
        args: Args<'_>,
    ) {
        let output = |server: &Self| server.clients.get(key).map_or(0, |client| client.output.len());
        let (written, offset, began) = (output(self), self.log.offset(), Instant::now());
        self.run_command(key, spec, args);
        let nanos = u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let replicated = self.log.offset().saturating_sub(offset) * self.clients.feeds().count() as u64;
        let bytes_out = output(self).saturating_sub(written) as u64 + replicated;
        if let Some(costs) = self.counters.costs.get_mut(usize::from(slot)) {
            costs.nanos = costs.nanos.saturating_add(nanos);
            costs.bytes_in = costs.bytes_in.saturating_add(encoded_len(args));
            costs.bytes_out = costs.bytes_out.saturating_add(bytes_out);
        }
    }

    /// The sums for each slot. There are none unless they are counted.
    pub(crate) fn slot_costs(&self) -> &[Costs] {
        &self.counters.costs
    }

    /// Applies `cluster-slot-stats-enabled`.
    pub(in crate::server) fn apply_slot_stats(&mut self) {
        let measures =
            self.tunables.cluster_enabled && self.config.settings.bool("cluster-slot-stats-enabled");
        self.counters.costs.resize(if measures { usize::from(SLOT_COUNT) } else { 0 }, Costs::default());
        self.counters.demand.set_measured(measures);
    }

    /// `CONFIG RESETSTAT`
    pub(crate) fn reset_slot_costs(&mut self) {
        self.counters.costs.fill(Costs::default());
    }

    /// Forgets the sums of slots that this node's shard does not have.
    pub(in crate::server) fn forget_foreign_costs(&mut self) {
        if self.counters.costs.is_empty() {
            return;
        }
        let own = self.routing.shard_slots();
        let foreign = self.counters.costs.iter_mut().zip(0..).filter(|(_, slot)| !own.contains(*slot));
        foreign.for_each(|(costs, _)| *costs = Costs::default());
    }
}

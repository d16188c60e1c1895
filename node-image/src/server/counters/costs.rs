//! Per-slot CPU and network usage for `CLUSTER SLOT-STATS` (`cluster-slot-stats-enabled`).

use std::time::Instant;

use kv_types::slot::{SLOT_COUNT, Slot};

use super::Counters;
use crate::command::{Args, CommandSpec};
use crate::config::{Config, Tunables};
use crate::server::routing::slot_of;
use crate::server::write_log::Log;
use crate::server::{Blocked, ClientKey, Clients, Routing, Server};

/// Totals for one slot.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Costs {
    /// Total command execution time.
    pub(crate) nanos: u64,
    /// The size of the requests.
    pub(crate) bytes_in: u64,
    /// The size of the replies, plus the replication traffic sent to each replica.
    pub(crate) bytes_out: u64,
}

/// Size of a request encoded as an array of bulk strings.
fn encoded_len(args: Args<'_>) -> u64 {
    let head = |number: usize| "*\r\n".len() + itoa::Buffer::new().format(number).len();
    let words: usize = args.all().iter().map(|word| head(word.len()) + word.len() + "\r\n".len()).sum();
    (head(args.len()) + words) as u64
}

/// Baseline captured before a command runs, used to compute its cost.
#[derive(Clone, Copy, Debug)]
pub(in crate::server) struct Meter {
    slot: Slot,
    bytes_in: u64,
    /// The length of the client's output.
    output: usize,
    /// The replication offset.
    offset: u64,
    /// The database selected in the replication stream.
    stream_db: Option<usize>,
    began: Instant,
}

impl Counters {
    /// Whether per-slot statistics are enabled.
    #[inline]
    pub(in crate::server) fn counts_costs(&self) -> bool {
        !self.costs.is_empty()
    }

    /// Charges the cost incurred since `meter` was created to its slot.
    #[cold]
    pub(in crate::server) fn charge(&mut self, clients: &Clients, log: &Log, key: ClientKey, meter: Meter) {
        let nanos = u64::try_from(meter.began.elapsed().as_nanos()).unwrap_or(u64::MAX);
        // A `SELECT` inserted into the stream before the command is not charged to any slot.
        let has_selected = log.history().stream_db != meter.stream_db;
        let select = if has_selected { encoded_len(Args::new(&[b"SELECT", b"0"])) } else { 0 };
        let replicated = log.offset().saturating_sub(meter.offset + select) * clients.feeds().count() as u64;
        let bytes_out = output_len(clients, key).saturating_sub(meter.output) as u64 + replicated;
        if let Some(costs) = self.costs.get_mut(usize::from(meter.slot)) {
            costs.nanos = costs.nanos.saturating_add(nanos);
            costs.bytes_in = costs.bytes_in.saturating_add(meter.bytes_in);
            costs.bytes_out = costs.bytes_out.saturating_add(bytes_out);
        }
    }

    /// Totals per slot. Empty if per-slot statistics are disabled.
    pub(crate) fn slot_costs(&self) -> &[Costs] {
        &self.costs
    }

    /// Applies `cluster-slot-stats-enabled`.
    pub(in crate::server) fn apply_slot_stats(&mut self, config: &Config, tunables: &Tunables) {
        let measures = tunables.cluster_enabled && config.settings.bool("cluster-slot-stats-enabled");
        self.costs.resize(if measures { usize::from(SLOT_COUNT) } else { 0 }, Costs::default());
        self.demand.set_measured(measures);
    }

    /// `CONFIG RESETSTAT`
    pub(crate) fn reset_slot_costs(&mut self) {
        self.costs.fill(Costs::default());
    }

    /// Resets the totals for slots that this shard does not own.
    pub(crate) fn forget_foreign_costs(&mut self, routing: &Routing) {
        if self.costs.is_empty() {
            return;
        }
        let own = routing.shard_slots();
        let foreign = self.costs.iter_mut().zip(0..).filter(|(_, slot)| !own.contains(*slot));
        foreign.for_each(|(costs, _)| *costs = Costs::default());
    }
}

fn output_len(clients: &Clients, key: ClientKey) -> usize {
    clients.get(key).map_or(0, |client| client.expected_output())
}

impl Server {
    /// Runs a command and charges its cost to `slot`. A command that blocks on a key is charged when it
    /// unblocks.
    #[cold]
    pub(in crate::server) fn run_measured(
        &mut self,
        slot: Slot,
        key: ClientKey,
        spec: &'static CommandSpec,
        args: Args<'_>,
    ) {
        let mut meter = self.meter(slot, key, args);
        let open = self.clients.get(key).and_then(|client| client.session.as_ref()?.transaction.as_ref());
        if let Some(open) = open.filter(|_| spec.name == "exec") {
            let queued: u64 = open.requests().map(|words| encoded_len(Args::new(&words))).sum();
            meter.bytes_in += encoded_len(Args::new(&[b"MULTI"])) + queued;
        }
        _ = self.run_command(key, spec, args);
        if self.clients.get(key).is_none_or(|client| client.blocked != Some(Blocked::Keys)) {
            self.counters.charge(&self.clients, &self.log, key, meter);
        }
    }

    /// Starts measuring a command that has been unblocked or replicated from the master. Returns `None` if it
    /// has no keys.
    #[cold]
    pub(in crate::server) fn meter_for(
        &self,
        key: ClientKey,
        spec: &CommandSpec,
        args: Args<'_>,
    ) -> Option<Meter> {
        let first = spec.keys.indices(args).next()?;
        Some(self.meter(slot_of(&self.keyspace, spec, args.at(first)), key, args))
    }

    fn meter(&self, slot: Slot, key: ClientKey, args: Args<'_>) -> Meter {
        Meter {
            slot,
            bytes_in: encoded_len(args),
            output: output_len(&self.clients, key),
            offset: self.log.offset(),
            stream_db: self.log.history().stream_db,
            began: Instant::now(),
        }
    }
}

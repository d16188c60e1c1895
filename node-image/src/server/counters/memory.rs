//! Memory usage figures for INFO, MEMORY and metrics.

use kv_heap::HEAP;
use kv_script::Scripts;

use crate::memory::resident;
use crate::server::Server;

/// Memory usage, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Memory {
    /// The dataset plus overhead.
    pub used: u64,
    /// Peak value of `used`.
    pub peak: u64,
    /// The dataset.
    pub data: u64,
    /// Resident set size of the process.
    pub resident: u64,
    /// `resident`, excluding pages mapped from the executable.
    pub active: u64,
    /// All live allocations, whether or not `used` counts them.
    pub allocated: u64,
    /// Memory of the Lua VMs for scripts and for functions.
    pub scripts: (u64, u64),
}

impl Memory {
    pub(crate) fn of(server: &Server) -> Self {
        let used = server.footprint().used();
        let eval = server.execution.scripts().map_or(0, Scripts::memory) as u64;
        let functions = server.functions.memory() as u64;
        let resident = resident();
        Self {
            used,
            peak: server.stats.peak_memory.max(used),
            data: server.keyspace.used_memory() as u64,
            resident: resident.all,
            active: resident.anonymous,
            allocated: HEAP.allocated(),
            scripts: (eval, functions),
        }
    }

    /// Breaks down anonymous resident memory by use. `other` is mostly snapshots in progress, scripts, values
    /// waiting to be freed, and deleted entries that still occupy their pages.
    pub(crate) fn by_kind(&self, server: &Server) -> [(&'static str, u64); 6] {
        let clients = server.clients.totals();
        [
            ("data", self.data),
            ("clients", clients.normal() as u64),
            ("replication", (clients.replicas + server.log.history().backlog.memory()) as u64),
            ("aof", server.log.file().buffered() as u64),
            ("other", self.allocated.min(self.active).saturating_sub(self.used)),
            ("holes", self.active.saturating_sub(self.allocated)),
        ]
    }

    /// The used memory that is not data.
    pub(crate) fn overhead(&self) -> u64 {
        self.used.saturating_sub(self.data)
    }

    /// The resident memory divided by the used memory.
    pub(crate) fn fragmentation(&self) -> f64 {
        ratio(self.resident, self.used)
    }

    /// Ratio of the memory held by the allocator to live allocations.
    pub(crate) fn allocator_fragmentation(&self) -> f64 {
        ratio(self.active, self.allocated)
    }

    /// Ratio of resident memory to the memory held by the allocator.
    pub(crate) fn resident_overhead(&self) -> f64 {
        ratio(self.resident, self.active)
    }

    /// The dataset as a percentage of used memory.
    pub(crate) fn data_percent(&self) -> f64 {
        ratio(self.data, self.used) * 100.0
    }

    /// Used memory as a percentage of its peak.
    pub(crate) fn peak_percent(&self) -> f64 {
        ratio(self.used, self.peak) * 100.0
    }
}

/// `part` divided by `whole`.
fn ratio(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}

//! Memory usage figures for INFO and MEMORY.

use std::fmt::Write as _;
use std::sync::LazyLock;

use kv_heap::HEAP;

use super::line;
use crate::memory::resident;
use crate::script::Scripts;
use crate::server::Server;

/// Total host memory in bytes, or 0 if unknown.
static MACHINE: LazyLock<u64> = LazyLock::new(|| {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kilobytes = total.and_then(|line| line.split_ascii_whitespace().next()?.parse::<u64>().ok());
    kilobytes.unwrap_or(0) * 1024
});

/// Formats a byte count in human-readable units.
fn human(bytes: u64) -> String {
    let units = [("G", 30), ("M", 20), ("K", 10)];
    let fit = units.into_iter().find(|(_, bits)| bytes >> bits > 0);
    fit.map_or_else(
        || format!("{bytes}B"),
        |(unit, bits)| format!("{:.2}{unit}", bytes as f64 / (1_u64 << bits) as f64),
    )
}

/// `part` divided by `whole`.
fn ratio(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}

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
        let used = server.used_memory();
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

pub(super) fn memory(server: &Server, text: &mut String) {
    let backlog = &server.log.history().backlog;
    let memory = Memory::of(server);
    let Memory { used, peak, data, resident, active, allocated, scripts: (eval, functions) } = memory;
    let difference = |more: u64, less: u64| more as i64 - less as i64;
    for (name, bytes) in [("used_memory", used), ("used_memory_rss", resident), ("used_memory_peak", peak)] {
        line!(text, "{name}:{bytes}");
        line!(text, "{name}_human:{}", human(bytes));
    }
    line!(text, "used_memory_peak_perc:{:.2}%", memory.peak_percent());
    line!(text, "used_memory_overhead:{}", memory.overhead());
    // `used` does not include the baseline memory of the process.
    line!(text, "used_memory_startup:0");
    line!(text, "used_memory_dataset:{data}");
    line!(text, "used_memory_dataset_perc:{:.2}%", memory.data_percent());
    line!(text, "allocator_allocated:{allocated}");
    line!(text, "allocator_active:{active}");
    line!(text, "allocator_resident:{active}");
    line!(text, "allocator_muzzy:0");
    line!(text, "total_system_memory:{}", *MACHINE);
    line!(text, "total_system_memory_human:{}", human(*MACHINE));
    line!(text, "used_memory_lua:{eval}");
    line!(text, "used_memory_vm_eval:{eval}");
    line!(text, "used_memory_lua_human:{}", human(eval));
    // Scripts and functions are counted as part of their Lua VMs.
    line!(text, "used_memory_scripts_eval:0");
    line!(text, "number_of_cached_scripts:{}", server.execution.scripts().map_or(0, Scripts::len));
    line!(text, "number_of_functions:{}", server.functions.len());
    line!(text, "number_of_libraries:{}", server.functions.libraries().len());
    line!(text, "used_memory_vm_functions:{functions}");
    line!(text, "used_memory_vm_total:{}", eval + functions);
    line!(text, "used_memory_vm_total_human:{}", human(eval + functions));
    line!(text, "used_memory_functions:0");
    line!(text, "used_memory_scripts:0");
    line!(text, "used_memory_scripts_human:0B");
    line!(text, "maxmemory:{}", server.tunables.maxmemory);
    line!(text, "maxmemory_human:{}", human(server.tunables.maxmemory));
    line!(text, "maxmemory_policy:{}", server.config.settings.text("maxmemory-policy"));
    line!(text, "allocator_frag_ratio:{:.2}", memory.allocator_fragmentation());
    line!(text, "allocator_frag_bytes:{}", difference(active, allocated));
    line!(text, "allocator_rss_ratio:1.00");
    line!(text, "allocator_rss_bytes:0");
    line!(text, "rss_overhead_ratio:{:.2}", memory.resident_overhead());
    line!(text, "rss_overhead_bytes:{}", difference(resident, active));
    line!(text, "mem_fragmentation_ratio:{:.2}", memory.fragmentation());
    line!(text, "mem_fragmentation_bytes:{}", difference(resident, used));
    line!(text, "mem_not_counted_for_evict:{}", server.uncounted_memory());
    let for_replicas = server.backlog_for_replicas();
    line!(text, "mem_replication_backlog:{}", backlog.memory() - for_replicas);
    line!(text, "mem_total_replication_buffers:{}", backlog.memory());
    line!(text, "mem_replicas_repl_buffer:0");
    line!(text, "mem_clients_slaves:{}", server.clients.totals().replicas + for_replicas);
    line!(text, "mem_clients_normal:{}", server.clients.totals().normal());
    line!(text, "mem_cluster_links:0");
    line!(text, "mem_cluster_slot_import:0");
    line!(text, "mem_cluster_slot_export:0");
    line!(text, "mem_aof_buffer:{}", server.log.file().buffered());
    line!(text, "mem_allocator:kv-heap");
    line!(text, "mem_overhead_db_hashtable_rehashing:0");
    let compaction = server.storage.compaction();
    line!(text, "active_defrag_running:{}", u8::from(compaction.is_running()));
    line!(text, "kv_memory_limit:{}", server.memory_limit().unwrap_or(0));
    line!(text, "kv_memory_exhausted:{}", u8::from(compaction.is_exhausted));
    line!(text, "kv_container_free:{}", compaction.container_free().map_or(-1, u64::cast_signed));
    for (kind, bytes) in memory.by_kind(server) {
        line!(text, "kv_mem_{kind}:{bytes}");
    }
    line!(text, "lazyfree_pending_objects:{}", server.keyspace.lazyfree_pending());
    line!(text, "lazyfreed_objects:{}", server.keyspace.lazyfreed());
}

pub(super) fn engines(server: &Server, text: &mut String) {
    let (eval, functions) = Memory::of(server).scripts;
    line!(text, "engines_count:1");
    line!(text, "engines_total_used_memory:{}", eval + functions);
    line!(text, "engines_total_memory_overhead:0");
    line!(text, "engine_0:name=LUA,module=built-in,used_memory={},memory_overhead=0", eval + functions);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_has_more_memory_than_the_process() {
        assert!(resident().anonymous > 0 && *MACHINE > resident().all);
    }

    #[test]
    fn bytes_are_shown_as_people_read_them() {
        for (bytes, text) in [(0, "0B"), (1023, "1023B"), (1536, "1.50K"), (3 << 30, "3.00G")] {
            assert_eq!(human(bytes), text);
        }
    }
}

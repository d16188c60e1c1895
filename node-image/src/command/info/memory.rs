//! The memory section of INFO.

use std::fmt::Write as _;
use std::sync::LazyLock;

use kv_script::Scripts;

use super::line;
use crate::memory::budget::{self, Account};
use crate::server::{Memory, Server};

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
    line!(text, "mem_not_counted_for_evict:{}", server.footprint().uncounted());
    let for_replicas = server.clients.backlog_for_replicas(&server.log);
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
    let compaction = &server.storage.compaction;
    line!(text, "active_defrag_running:{}", u8::from(compaction.is_running()));
    line!(text, "kv_memory_limit:{}", server.storage.memory_limit(&server.tunables).unwrap_or(0));
    line!(text, "kv_memory_exhausted:{}", u8::from(compaction.is_exhausted));
    line!(text, "kv_container_free:{}", compaction.container_free().map_or(-1, u64::cast_signed));
    line!(text, "kv_budget_limit:{}", budget::process_limit().unwrap_or(0));
    line!(text, "kv_budget_refusals:{}", budget::refusals());
    for (account, name) in Account::ALL {
        line!(text, "kv_budget_reserved_{name}:{}", account.reserved());
    }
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
    use crate::memory::resident;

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

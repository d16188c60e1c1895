//! Reads a proxy's traffic statistics, replica weights and hot keys.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};

use kv_engine::traffic::{error_counts, remedy};
use kv_wire::info_field;
use serde_json::{Map, Value, json};

use super::Seen;
use super::questions::{field, pairs, query, shown};
use crate::Failure;
use crate::client::Link;
use crate::reach::Node;

/// Maximum number of hot keys that are remembered.
const MAX_HOT_KEYS: usize = 100;

/// Proxies truncate names to this length, and a truncated name has a different slot.
const TRUNCATED: usize = 128;

/// The keys that any proxy recently reported as hot. Masters are asked for their slots.
#[derive(Default)]
pub(super) struct HotKeys(RefCell<VecDeque<Vec<u8>>>);

impl HotKeys {
    fn add(&self, key: &[u8]) {
        let mut keys = self.0.borrow_mut();
        if key.len() < TRUNCATED && !keys.iter().any(|known| known == key) {
            keys.push_front(key.to_vec());
            keys.truncate(MAX_HOT_KEYS);
        }
    }

    pub fn names(&self) -> Vec<Vec<u8>> {
        self.0.borrow().clone().into()
    }
}

/// Returns a proxy's replica weights, keyed by node name, its hot keys and its traffic.
pub(super) async fn read(link: &mut Link, seen: &Seen, hot_keys: &HotKeys) -> Result<Value, Failure> {
    let info = query(link, &["PROXY", "INFO"]).await?;
    // Pods are identified by name or address, and local nodes by port.
    let (mut by_host, mut by_port) = (BTreeMap::<&str, &Node>::new(), BTreeMap::<u16, &Node>::new());
    for node in seen.processes.iter().map(|process| &process.node) {
        by_host.extend(node.ips.iter().chain([&node.name]).map(|host| (host.as_str(), node)));
        by_port.extend(node.ips.is_empty().then_some((node.port, node)));
    }
    let weight = |line: &str| {
        let (_, fields) = line.split_once(':')?;
        let percent: u64 = field(fields, ',', "weight")?.parse().ok()?;
        let (host, port) = field(fields, ',', "address")?.rsplit_once(':')?;
        let (host, port) = (host.trim_matches(['[', ']']), port.parse::<u16>().ok()?);
        let node = by_host.get(host).or(by_host.get(host.split('.').next()?)).or(by_port.get(&port))?;
        Some((node.name.clone(), json!({ "percent": percent, "reason": field(fields, ',', "reason") })))
    };
    let weights: Map<_, _> = info.text().lines().filter_map(weight).collect();
    let hot = query(link, &["PROXY", "HOTKEYS", "20"]).await?;
    pairs(&hot).for_each(|(key, _)| hot_keys.add(key.bytes()));
    let hot: Value = pairs(&hot)
        .map(|(key, rate)| json!({ "key": shown(key.bytes()), "perSecond": rate.integer() }))
        .collect();
    Ok(json!({ "weights": weights, "hotKeys": hot, "traffic": traffic(&info.text()) }))
}

/// Extracts the cumulative counters from `PROXY INFO`. Older releases report neither error codes nor latency.
fn traffic(info: &str) -> Value {
    let count = |name| info_field(info, name)?.trim().parse::<u64>().ok();
    let recent: BTreeMap<_, _> = error_counts(info, "recent_errorstat_").collect();
    let codes = error_counts(info, "errorstat_").map(|(code, total)| {
        json!({ "code": code, "total": total, "recent": recent.get(code).unwrap_or(&0), "remedy": remedy(code) })
    });
    let bucket = |pair: &str| {
        let (micros, calls) = pair.trim().split_once('=')?;
        Some([micros.parse::<u64>().ok()?, calls.parse().ok()?])
    };
    let buckets = info_field(info, "latency_buckets_usec").unwrap_or_default().split(',').filter_map(bucket);
    json!({
        "counts": {
            "requests": count("application_requests").or(count("total_requests")), "node": count("errors_node"),
            "refused": count("errors_refused"), "unavailable": count("errors_unavailable"), "uncertain": count("errors_uncertain"),
        },
        "waiting": count("waiting_clients"), "rejectedConnections": count("rejected_connections"),
        "evictedClients": count("evicted_clients"), "codes": codes.collect::<Value>(), "buckets": buckets.collect::<Vec<_>>(),
    })
}

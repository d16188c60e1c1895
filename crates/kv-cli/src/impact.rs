//! Describes what clients notice of an edit of a KvCluster.

use kv_api::{KvCluster, Plaintext};
use kv_engine::preview::{Companion, Effect, Forecast};
use kv_engine::provider::list_nodes;

/// Whether the nodes and proxies run a release that can move standalone clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Release {
    Current,
    TooOld,
    Unknown,
}

/// The effects on clients that are the same for all providers. `old` is the stored KvCluster, if there is one.
pub(crate) fn on_clients(
    old: Option<&KvCluster>,
    new: &KvCluster,
    forecast: &Forecast,
    proxy: &Companion,
) -> Vec<String> {
    let mut lines = of_nodes(forecast);
    let Some(old) = old else { return lines };
    lines.extend(of_addresses(old, new, forecast));
    // Proxies that the operator has started have no address of their own.
    if old.spec.proxy.is_some() || new.spec.proxy.is_some() || proxy.restarts {
        lines.extend(of_proxies(proxy));
    }
    lines.extend([of_tls(old, new), of_users(old, new), of_sites(old, new)].into_iter().flatten());
    lines
}

/// The effects of changes to Services and NetworkPolicies.
#[cfg(any(feature = "kubernetes", test))]
pub(crate) fn on_kubernetes_clients(old: &KvCluster, new: &KvCluster, proxy: &Companion) -> Vec<String> {
    let (old, new) = (&old.spec, &new.spec);
    let changes_external =
        old.external().is_some_and(|old| new.external().is_none_or(|new| new.kind != old.kind));
    let lines = [
        (old.proxy.is_some() && new.proxy.is_none() && proxy.after > 0).then(|| {
            format!("Clients can no longer connect to {}, because its Service is deleted.", proxy.name)
        }),
        changes_external.then(|| "External clients lose their current addresses.".to_owned()),
        (new.network_policy.is_some() && new.network_policy != old.network_policy)
            .then(|| "Only the clients that spec.networkPolicy admits can connect.".to_owned()),
    ];
    lines.into_iter().flatten().collect()
}

/// How a second shard affects clients.
pub(crate) fn second_shard_note(cluster: &KvCluster, release: Release) -> String {
    let spec = &cluster.spec;
    let obstacle =
        spec.proxy_obstacle().or((release == Release::TooOld).then_some("the nodes' image is too old"));
    let mut note = match obstacle {
        Some(obstacle) => format!("Warning: {}.", kv_api::scale_out_warning(obstacle)),
        None => format!(
            "Before the slot migration, the operator {}routes standalone and Sentinel clients through the proxies. These \
             clients keep their addresses, and reconnect once{}.",
            if spec.proxy.is_none() { "starts proxies if none are running, and " } else { "" },
            if release == Release::Unknown {
                ", if the nodes and proxies run release 0.4.0 or later"
            } else {
                ""
            },
        ),
    };
    let user_from = spec.tls.as_ref().and_then(|tls| tls.client_certificates.as_ref()?.user_from);
    if obstacle.is_none() && user_from.is_some() {
        note += " They need passwords, because a proxy cannot forward a certificate identity.";
    }
    note + " No slots are migrated while clients use keys from several slots together (see \
            spec.rebalance.singleServerClients)."
}

/// What standalone and Sentinel clients notice when their route changes.
fn of_addresses(old: &KvCluster, new: &KvCluster, forecast: &Forecast) -> Option<String> {
    if forecast.shards_before == 1 && forecast.shards_after > 1 {
        let has_proxy_image = new.spec.proxy.as_ref().is_some_and(|proxy| proxy.image.is_some());
        let release = if forecast.keeps_old_nodes() {
            Release::TooOld
        } else if forecast.addresses.has_old_nodes || has_proxy_image || old.spec.image != new.spec.image {
            Release::Unknown
        } else {
            Release::Current
        };
        return Some(format!("The cluster gets a second shard. {}", second_shard_note(new, release)));
    }
    let text = if !forecast.addresses.routes_to_proxies {
        return None;
    } else if forecast.returns_to_one_shard() {
        "Standalone and Sentinel clients return from the proxies to the nodes. They keep their addresses, and reconnect at \
         most once."
    } else if new.spec.forbids_proxies() && !old.spec.forbids_proxies() {
        "Standalone and Sentinel clients stop working until the cluster has proxies again, or one shard."
    } else {
        return None;
    };
    Some(text.to_owned())
}

/// What the clients of the nodes notice.
fn of_nodes(forecast: &Forecast) -> Vec<String> {
    let nodes = |is: fn(&Effect) -> bool| {
        let mut names: Vec<_> =
            forecast.steps.iter().filter(|step| is(&step.effect)).map(|step| step.node.as_str()).collect();
        names.dedup();
        (!names.is_empty()).then(|| list_nodes(names.into_iter()))
    };
    let switchover = match forecast.shards_before {
        1 => {
            "Writes pause briefly at each switchover. Standalone and Sentinel clients must then reconnect, and cluster clients follow MOVED."
        }
        _ => "Writes pause briefly at each switchover. Cluster clients then follow MOVED.",
    };
    let lines = [
        nodes(|effect| matches!(effect, Effect::Restart { .. } | Effect::Remove))
            .map(|nodes| format!("Clients that are connected to {nodes} must reconnect.")),
        nodes(|effect| matches!(effect, Effect::Restart { outage: true, .. })).map(|nodes| {
            format!("Requests fail during the restart of {nodes}, because no replica can take over.")
        }),
        nodes(|effect| *effect == Effect::Stop).map(|_| "All clients are disconnected.".to_owned()),
        nodes(|effect| matches!(effect, Effect::Switchover { .. })).map(|_| switchover.to_owned()),
        (!forecast.migrations.is_empty() || forecast.key_migration.is_some()).then(|| {
            "Writes to each batch of migrating slots pause briefly. Cluster clients then follow MOVED."
                .to_owned()
        }),
    ];
    lines.into_iter().flatten().collect()
}

fn of_proxies(Companion { name, before, after, restarts, .. }: &Companion) -> Option<String> {
    if *before > 0 && *after == 0 {
        Some(format!("Clients can no longer connect to {name}."))
    } else {
        (*restarts || after < before)
            .then(|| format!("Clients of {name} must reconnect when their proxy stops."))
    }
}

fn of_tls(old: &KvCluster, new: &KvCluster) -> Option<String> {
    let plaintext = |cluster: &KvCluster| cluster.spec.tls.as_ref().map(|tls| tls.plaintext);
    let text = match (plaintext(old), plaintext(new)) {
        (Some(_), None) => "Clients that use TLS can no longer connect.",
        (None | Some(Plaintext::Allow), Some(Plaintext::Refuse)) => {
            "Clients that do not use TLS can no longer connect."
        }
        _ => return None,
    };
    Some(text.to_owned())
}

fn of_users(old: &KvCluster, new: &KvCluster) -> Option<String> {
    let names = old.spec.users.iter().map(|user| user.name.as_str());
    // The default user exists without an entry.
    let removed = |name: &&str| *name != "default" && new.spec.users.iter().all(|user| user.name != *name);
    let removed: Vec<_> = names.filter(removed).collect();
    (!removed.is_empty()).then(|| {
        format!("Clients of the removed users are disconnected: {}.", list_nodes(removed.into_iter()))
    })
}

/// Whether the edit requests a site switchover or a forced promotion.
pub(crate) fn changes_primary_site(old: &KvCluster, new: &KvCluster) -> bool {
    let sites = old.spec.sites.as_ref().zip(new.spec.sites.as_ref());
    sites.is_some_and(|(old, new)| old.primary != new.primary || new.force_epoch > old.force_epoch)
}

fn of_sites(old: &KvCluster, new: &KvCluster) -> Option<String> {
    let (before, after) =
        old.spec.sites.as_ref().zip(new.spec.sites.as_ref()).filter(|_| changes_primary_site(old, new))?;
    let mut line =
        format!("Site {} becomes the primary. A standby site rejects writes with READONLY.", after.primary);
    if after.force_epoch > before.force_epoch {
        line += " A forced promotion discards the writes that have not reached the new primary.";
    }
    Some(line)
}

#[cfg(test)]
mod tests {
    use kv_api::testing::with_spec;
    use kv_engine::preview::AddressState;

    use super::*;

    #[test]
    fn edits_that_affect_clients_are_described() {
        let direct = AddressState::default();
        let routed = AddressState { routes_to_proxies: true, ..direct };
        let old_nodes = AddressState { has_old_nodes: true, ..direct };
        let sites = |rest: &str| format!("shards: 1, sites: {{self: eu, peers: [], {rest}}}");
        let (eu, us, forced) =
            (sites("primary: eu"), sites("primary: us"), sites("primary: eu, forceEpoch: 2"));
        for (old, new, addresses, expected) in [
            ("shards: 1", "shards: 2", direct, "and reconnect once. No slots"),
            ("shards: 1", "shards: 2, image: other", direct, "release 0.4.0 or later"),
            ("shards: 1", "shards: 2", old_nodes, "because the nodes' image is too old"),
            ("shards: 4", "shards: 1", routed, "return from the proxies"),
            ("shards: 4", "shards: 1", direct, ""),
            ("shards: 4", "shards: 4, proxy: {replicas: 0}", routed, "stop working until"),
            ("shards: 4, proxy: {}", "shards: 4", routed, "its Service is deleted"),
            ("shards: 1, users: [{name: app, rules: 'on'}]", "shards: 1", direct, "are disconnected: app"),
            ("shards: 1", "shards: 1, networkPolicy: {}", direct, "spec.networkPolicy admits"),
            ("shards: 1, service: {external: {type: NodePort}}", "shards: 1", direct, "External clients"),
            (&eu, &us, direct, "Site us becomes the primary"),
            (&eu, &forced, direct, "discards the writes"),
            (&eu, &eu, direct, ""),
        ] {
            let [old, new] = [old, new].map(|fields| with_spec(&format!("{{{fields}}}")));
            let [shards_before, shards_after] = [&old, &new].map(|cluster| cluster.spec.shards.into());
            let forecast = Forecast { shards_before, shards_after, addresses, ..Forecast::default() };
            let proxy = Companion { before: 2, after: 2, ..Companion::default() };
            let lines =
                [on_clients(Some(&old), &new, &forecast, &proxy), on_kubernetes_clients(&old, &new, &proxy)];
            let text = lines.concat().join(" ");
            assert!(text.contains(expected) && text.is_empty() == expected.is_empty(), "{expected}: {text}");
        }
    }
}

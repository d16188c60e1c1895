//! Summarizes `CLIENT LIST`, and distinguishes applications from the cluster's internal connections.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use kv_api::PROXY_USER;
use kv_protocol::control::{REPLICATION_USER, USER};
use serde_json::{Value, json};

use super::questions::{MAX_ROWS, NAME, field, number, shown};

/// Client name of the connections on which proxies forward requests.
pub(super) const PROXY_LINK: &str = "kv-proxy";

/// Whether a `CLIENT LIST` line describes the operator, the archiver, a node, a site, a proxy or the dashboard.
pub(super) fn is_internal(line: &str) -> bool {
    let text = |name| field(line, ' ', name).unwrap_or_default();
    [USER, REPLICATION_USER, PROXY_USER].contains(&text("user"))
        || [NAME, PROXY_LINK].contains(&text("name"))
        || text("cmd").starts_with("sitesync")
        || text("flags").contains(['M', 'i', 'E'])
}

fn host(line: &str) -> &str {
    field(line, ' ', "addr").and_then(|address| address.rsplit_once(':')).map_or("", |(host, _)| host)
}

/// Groups connections by host, name, user and library, with applications and larger groups first.
pub(super) fn summarize(list: &str, is_proxy: bool) -> Value {
    #[derive(Default)]
    struct Group<'a> {
        connections: u64,
        blocked: u64,
        bytes: u64,
        /// Only proxies count errors per connection.
        errors: Option<u64>,
        /// Idle time in seconds and last command of the most recently used connection.
        last: Option<(u64, &'a str)>,
    }
    let of_proxies = list.lines().filter(|line| !is_proxy && field(line, ' ', "user") == Some(PROXY_USER));
    let proxy_hosts: BTreeSet<_> = of_proxies.map(host).collect();
    let mut groups = BTreeMap::<(bool, [&str; 4]), Group<'_>>::new();
    for line in list.lines() {
        let text = |name| field(line, ' ', name).unwrap_or_default();
        // A proxy checks passwords on an unnamed connection, which has the user that was checked last.
        let checks_passwords = proxy_hosts.contains(host(line))
            && text("name").is_empty()
            && ["auth", "hello"].contains(&text("cmd"));
        // The dashboard's other connections may not have set their name yet.
        let is_connecting = text("age") == "0"
            && text("name").is_empty()
            && ["NULL", "auth", "client|capa"].contains(&text("cmd"));
        let names = [host(line), text("name"), text("user"), text("lib-name")];
        let group =
            groups.entry((checks_passwords || is_connecting || is_internal(line), names)).or_default();
        group.errors =
            text("tot-errors").parse::<u64>().ok().map(|errors| errors + group.errors.unwrap_or(0));
        group.connections += 1;
        group.blocked += u64::from(text("flags").contains('b'));
        group.bytes += number(line, ' ', "tot-mem");
        group.last = group.last.into_iter().chain([(number(line, ' ', "idle"), text("cmd"))]).min();
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(_, group)| Reverse((group.errors > Some(0), group.connections)));
    let (internal, applications): (Vec<_>, Vec<_>) =
        groups.iter().partition(|((is_internal, _), _)| *is_internal);
    let row = |((is_internal, names), group): &((bool, [&str; 4]), Group<'_>)| {
        let [host, name, user, library] = names.map(|name| shown(name.as_bytes()));
        let (idle, command) = group.last.unwrap_or_default();
        json!({
            "host": host, "name": name, "user": user, "library": library, "connections": group.connections,
            "blocked": group.blocked, "bytes": group.bytes, "idle": idle, "command": command,
            "errors": group.errors, "isInternal": is_internal, "isAtProxy": is_proxy,
        })
    };
    let hidden: u64 = internal.iter().map(|(_, group)| group.connections).sum();
    let rows = [applications, internal].into_iter().flat_map(|groups| groups.into_iter().take(MAX_ROWS));
    json!({ "groups": rows.map(row).collect::<Value>(), "connections": list.lines().count(), "internal": hidden })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_of_one_program_share_a_row() {
        let list = "addr=10.0.0.1:1 name=web idle=9 flags=b tot-mem=5 cmd=blpop\naddr=10.0.0.2:1 name=web idle=0 flags=N tot-mem=1 cmd=get\n\
                    addr=10.0.0.1:2 name=web idle=2 flags=N tot-mem=6 cmd=set\n";
        let expected = json!({
            "host": "10.0.0.1", "name": "web", "user": "", "library": "", "connections": 2, "blocked": 1, "bytes": 11, "idle": 2, "command": "set",
            "errors": null, "isInternal": false, "isAtProxy": false,
        });
        assert_eq!(summarize(list, false)["groups"][0], expected);
    }

    #[test]
    fn internal_connections_do_not_displace_applications() {
        let peer = |n| format!("addr=10.0.1.{n}:1 user=kv-operator\n").repeat(2);
        let list = (0..100).map(peer).collect::<String>() + "addr=10.0.0.1:1 name=web user=default\n";
        let summary = summarize(&list, false);
        assert_eq!((&summary["groups"][0]["name"], &summary["internal"]), (&json!("web"), &json!(200)));
    }
}

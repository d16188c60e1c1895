//! Tests manifests and commands as people type them.

use std::process::{Command, Output};

use crate::harness::Cluster;

#[track_caller]
fn expect(output: &Output, succeeds: bool, part: &str) -> String {
    let text = String::from_utf8([&output.stdout[..], &output.stderr].concat()).unwrap();
    assert!(output.status.success() == succeeds && text.contains(part), "expected {part:?} in: {text}");
    text
}

#[test]
fn a_value_works_or_its_message_has_the_right_form() {
    let cluster = Cluster::new();
    let backup = |field: &str| format!("backup: {{store: {{url: 'file:///b'}}, {field}}}");
    expect(
        &cluster.apply(&format!("{{shards: 1, {}}}", backup("stream: Off, retention: 14d"))),
        true,
        "created",
    );
    expect(&cluster.run(&["get", "-o", "json"]), true, r#""stream": "Off""#);
    for (field, succeeds, part) in [
        (backup("retention: 6m").as_str(), true, "write 180d"),
        (&backup("retention: 14 days"), false, "h, d or w"),
        (&backup("retention: 14"), false, "h, d or w"),
        (&backup("schedule: '0 2 * * *'"), false, r#"{cron: "0 2 * * *"}"#),
        (&backup("scratch: {size: 500m}"), true, "did you mean 500Mi?"),
        ("keyGroups: ['rq:']", false, "{prefix: "),
        ("keyGroups: [{prefix: 'rq:*'}]", true, r#"did you mean "rq:"?"#),
        ("storage: {volume: 10Gi}", false, "{size: 10Gi}"),
        ("storage: {volume: {size: 10 GB}}", false, "did you mean 10Gi?"),
        ("tls: true", false, "such as {}"),
        ("replication: {acknowledge: {mode: quorum}}", false, "Async, SemiSync, Quorum"),
    ] {
        expect(&cluster.apply(&format!("{{shards: 1, {field}}}")), succeeds, part);
    }
    std::fs::write(cluster.file(), "spec: {keyGroups: []}").unwrap();
    expect(&cluster.run(&["apply", "-f", cluster.file().to_str().unwrap()]), false, "local edit");
    expect(&Command::new(env!("CARGO_BIN_EXE_kv-operator")).arg("up").output().unwrap(), false, "'local up'");
}

#[test]
fn a_malformed_secret_is_not_quoted() {
    let cluster = Cluster::new();
    cluster.write("{shards: 1, auth: {password:271828182}}");
    let manifest = std::fs::read_to_string(cluster.file()).unwrap();
    for data in
        ["stringData: {password: 271828182}", "data: '271828182'", "stringData: {password: '271828182}"]
    {
        let secret = format!("apiVersion: v1\nkind: Secret\nmetadata: {{name: login}}\n{data}");
        std::fs::write(cluster.file(), format!("{manifest}\n---\n{secret}\n")).unwrap();
        let text = expect(&cluster.run(&["apply", "-f", cluster.file().to_str().unwrap()]), false, "error");
        assert!(!text.contains("271828182"), "{text}");
    }
}

#[test]
fn an_edit_is_applied_unless_it_is_invalid_or_outdated() {
    let cluster = Cluster::new();
    let edit = |editor: &str| cluster.command(&["edit"]).env("KUBE_EDITOR", editor).output().unwrap();
    let set_shards = |count: u8| format!("sed -i 's/shards: .*/shards: {count}/'");
    expect(&cluster.apply("{shards: 1}"), true, "created");
    expect(&edit("true"), true, "unchanged");
    expect(&edit("false"), false, "KUBE_EDITOR");
    expect(&edit(&set_shards(2)), true, "configured");

    let error = expect(&edit(&set_shards(0)), false, "spec.shards");
    let saved = error.rsplit_once("-f ").unwrap().1.trim_matches(['`', '\'', '\n']);
    assert!(std::fs::read_to_string(saved).unwrap().contains("shards: 0"));
    let scale =
        format!("{:?} local --dir {:?} scale --replicas 2", env!("CARGO_BIN_EXE_kv-operator"), cluster.dir());
    expect(&edit(&format!("{scale}; {}", set_shards(3))), false, "modified in the meantime");

    std::fs::write(cluster.file(), expect(&cluster.run(&["get"]), true, "shards: 2")).unwrap();
    expect(&cluster.run(&["apply", "-f", cluster.file().to_str().unwrap()]), true, "unchanged");
}

mod slow {
    use super::*;

    #[test]
    fn scale_waits_until_the_slots_have_migrated() {
        let cluster = Cluster::ready("{shards: 1, replicasPerShard: 0}");
        expect(&cluster.run(&["scale", "--shards", "2", "--wait"]), true, "shop is ready");
        expect(&cluster.run(&["slots"]), true, "8192-16383");
        expect(&cluster.apply("{shards: 2, replicasPerShard: 0, state: Paused}"), true, "configured");
        expect(&cluster.run(&["scale", "--shards", "3", "--wait"]), false, "Paused");
    }
}

//! Repeats every write command of the command table on a full node, until the requests add up to far more than its
//! free memory. The requests come from `commands.txt`.

use std::collections::BTreeSet;
use std::io;

use kv_testkit::Process;
use redis::Value;

use super::cases::{Section, expand, sections};
use super::shard::{FULL, LIMIT, MB, Shard};

/// Each repetition has its own key, and about this many bytes of new names and values.
const PADDING: usize = 48 << 10;
const REPETITIONS: usize = LIMIT / 2 / PADDING;

/// The names of the commands that have the `write` flag, or a subcommand with that flag.
fn write_commands() -> BTreeSet<String> {
    let node = Process::node(&[]);
    let is_write = |name: &String| {
        let [info]: [Vec<Value>; 1] = node.run(&["COMMAND", "INFO", name]).unwrap();
        redis::from_redis_value::<Vec<String>>(info[2].clone()).unwrap().contains(&"write".to_owned())
    };
    let names: Vec<String> = node.run(&["COMMAND", "LIST"]).unwrap();
    names.into_iter().filter(is_write).map(|name| name.split('|').next().unwrap().to_owned()).collect()
}

fn command_of(template: &str) -> String {
    template.trim_start_matches('!').split(' ').next().unwrap().to_lowercase()
}

/// Replaces `k` with the key of repetition `n`, and `l` with a new, long name.
fn with_keys(template: &str, n: usize) -> String {
    let word = |word: &str| match word {
        "k" => format!("k{n}"),
        "l" => format!("l{n}@"),
        _ => word.to_owned(),
    };
    template.trim_start_matches('!').split(' ').map(word).collect::<Vec<_>>().join(" ")
}

/// A shard above `maxmemory`, with a small key of the section's type for each repetition.
fn full_shard(section: &Section) -> Option<Shard> {
    let shard = Shard::start("--auto-aof-rewrite-percentage 0")?;
    let mut client = shard.client().unwrap();
    for builder in section.builders.iter().filter(|builder| builder.contains(" k ")) {
        let builder = builder.replace("000000 ", " ").replace("000000", "");
        (0..REPETITIONS).for_each(|n| _ = client.require(&expand(&with_keys(&builder, n), 0..3, 1)).unwrap());
    }
    shard.fill_to(FULL + 4 * MB).unwrap();
    Some(shard)
}

/// Returns whether the data may have changed. Fails if a node is down.
fn repeat(shard: &Shard, template: &str) -> io::Result<bool> {
    let (mut client, mut refusals) = (shard.client()?, 0);
    let template = template.replace("PORT", &shard.replica.port_text());
    for n in 0..REPETITIONS {
        let reply = client.run(&expand(&with_keys(&template, n), 0..100, PADDING))?;
        refusals = if reply.starts_with("-OOM") { refusals + 1 } else { 0 };
        if refusals == 20 {
            return shard.sync().map(|()| n >= refusals);
        }
    }
    shard.sync().map(|()| true)
}

#[test]
fn every_write_command_has_a_request() {
    let sections = sections().into_iter().filter(|section| section.name != "exempt");
    let covered: BTreeSet<_> = sections.flat_map(|it| it.requests).map(|it| command_of(&it)).collect();
    let writes = write_commands();
    // These two write only in a cluster, or for another site.
    let missing: Vec<_> =
        writes.difference(&covered).filter(|it| !matches!(&***it, "cluster" | "crdt")).collect();
    assert!(writes.len() > 100 && missing.is_empty(), "add these commands to commands.txt: {missing:?}");
}

mod long {
    use super::*;

    #[test]
    fn no_repeated_write_kills_a_full_node_or_its_replica() {
        let (writes, sections, mut failures) = (write_commands(), sections(), Vec::new());
        let any = &sections.iter().find(|section| section.name == "any").unwrap().requests;
        // The builders of `json-string` make only a single, huge value.
        for section in sections.iter().filter(|it| !matches!(&*it.name, "any" | "exempt" | "json-string")) {
            let requests = section.requests.iter().chain(any.iter().filter(|_| section.name == "hash"));
            let mut unchanged = None;
            for template in requests.filter(|template| writes.contains(&command_of(template))) {
                let Some(shard) = unchanged.take().or_else(|| full_shard(section)) else { return };
                let outcome = repeat(&shard, template);
                println!("[{}] {template}: {outcome:?}", section.name);
                match outcome {
                    Ok(has_changed) => unchanged = (!has_changed).then_some(shard),
                    Err(error) => failures.push(format!("[{}] {template}: {error}", section.name)),
                }
            }
        }
        assert!(failures.is_empty(), "{failures:#?}");
    }
}

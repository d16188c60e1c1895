//! Compares the commands used by monitoring and command-line tools with a real Redis.

use std::collections::{BTreeMap, BTreeSet};

use kv_testkit::wire::Wire;
use kv_testkit::{Process, Run};
use redis::Value;

/// INFO field names, grouped by section.
fn fields(server: &Process, words: &[&str]) -> BTreeMap<String, BTreeSet<String>> {
    let mut all = vec!["INFO"];
    all.extend(words);
    let text: String = server.run(&all).unwrap();
    let (mut sections, mut section) = (BTreeMap::<_, BTreeSet<_>>::new(), String::new());
    for line in text.lines().filter(|line| !line.is_empty()) {
        match (line.strip_prefix("# "), line.split_once(':')) {
            (Some(name), _) => section = name.to_owned(),
            (None, Some((field, _))) => {
                _ = sections.entry(section.clone()).or_default().insert(field.to_owned())
            }
            (None, None) => panic!("{line:?}"),
        }
        sections.entry(section.clone()).or_default();
    }
    sections
}

#[test]
fn info_has_the_fields_of_redis() {
    /// Fields that describe the Redis build.
    const NOT_HERE: [&str; 1] = ["atomicvar_api"];
    let (redis, node) = (Process::redis(&["--appendonly", "yes"]), Process::node(&["--appendonly", "yes"]));
    for server in [&redis, &node] {
        let () = server.run(&["SET", "k", "v"]).unwrap();
    }
    let (theirs, ours) = (fields(&redis, &["everything"]), fields(&node, &["everything"]));
    let mut missing = Vec::new();
    for (section, fields) in &theirs {
        let own = ours.get(section).unwrap_or_else(|| panic!("no section {section}"));
        let of_commands = |field: &&String| {
            ["cmdstat_", "latency_", "errorstat_"].iter().any(|prefix| field.starts_with(prefix))
        };
        let wanted = fields.iter().filter(|field| !of_commands(field) && !NOT_HERE.contains(&field.as_str()));
        missing.extend(wanted.filter(|field| !own.contains(*field)));
    }
    assert_eq!(missing, Vec::<&String>::new());
    for words in [
        &[][..],
        &["default"],
        &["clients", "server"],
        &["keyspace", "all"],
        &["commandstats"],
        &["nonesuch"],
    ] {
        let names = |server| fields(server, words).into_keys().collect::<BTreeSet<_>>();
        let later = ["Cluster Info", "Scripting Engines", "TLS", "Tiering"].map(str::to_owned).into();
        assert_eq!(&names(&node) - &later, names(&redis), "{words:?}");
    }
}

#[test]
fn info_tells_what_is_true() {
    let node = Process::node(&["--maxmemory", "100mb"]);
    let mut connection = node.connect();
    for n in 0..300 {
        let () = connection.run(&["SET", &format!("k{n}"), "v", "EX", "1000"]).unwrap();
    }
    let field = |name: &str| node.info(name);
    let number = |name: &str| field(name).parse::<f64>().unwrap_or_else(|_| panic!("{name}:{}", field(name)));
    let machine = std::fs::read_to_string("/proc/meminfo").unwrap();
    let kilobytes: f64 = machine.split_ascii_whitespace().nth(1).unwrap().parse().unwrap();
    assert_eq!(number("total_system_memory"), kilobytes * 1024.0);
    assert!(number("used_memory_overhead") + number("used_memory_dataset") <= number("used_memory") + 1e6);
    assert!(number("total_reads_processed") > 300.0 && number("total_writes_processed") > 300.0);
    assert!(number("eventloop_cycles") > 300.0 && number("eventloop_duration_sum") > 0.0);
    let ttl = field("db0")
        .strip_suffix(",keys_with_volatile_items=0")
        .unwrap()
        .split_once("avg_ttl=")
        .unwrap()
        .1
        .parse::<u64>()
        .unwrap();
    assert!((900_000..=1_000_000).contains(&ttl), "{ttl}");
    let () = connection.run(&["CLIENT", "PAUSE", "3600000", "WRITE"]).unwrap();
    assert_eq!((field("paused_reason"), field("paused_actions")), ("client_pause".into(), "write".into()));
}

#[test]
fn how_long_commands_take_is_told_unless_nobody_wants_it() {
    let node = Process::node(&[]);
    let mut client = Wire::connect(&node);
    client.run("SET k v");
    (0..200).for_each(|_| _ = client.run("GET k"));
    client.run("CONFIG GET port");
    let told = client.run("LATENCY HISTOGRAM get config none");
    assert!(told.starts_with("*[\"config|get\" *[\"calls\" :1 \"histogram_usec\" *[:"), "{told}");
    assert!(told.contains("\"get\" *[\"calls\" :200 ") && told.ends_with(" :200]]]"), "{told}");
    let info = client.run("INFO latencystats");
    assert!(info.contains("latency_percentiles_usec_get:p50=") && info.contains(",p99.9="), "{info}");
    client.run("CONFIG SET latency-tracking no");
    client.run("CONFIG RESETSTAT");
    client.run("GET k");
    assert_eq!(client.run("LATENCY HISTOGRAM"), "*[]");
}

/// Maps each command and subcommand in COMMAND to its arity, first key, last key, step and categories.
fn commands(server: &Process) -> BTreeMap<String, (Vec<i64>, BTreeSet<String>)> {
    fn text(value: &Value) -> String {
        redis::from_redis_value(value.clone()).unwrap()
    }
    fn add(row: &Value, all: &mut BTreeMap<String, (Vec<i64>, BTreeSet<String>)>) {
        let Value::Array(parts) = row else { panic!("{row:?}") };
        let numbers = [1, 3, 4, 5].map(|at| redis::from_redis_value(parts[at].clone()).unwrap()).to_vec();
        let Value::Array(categories) = &parts[6] else { panic!("{parts:?}") };
        all.insert(text(&parts[0]), (numbers, categories.iter().map(text).collect()));
        let Value::Array(subcommands) = &parts[9] else { panic!("{parts:?}") };
        subcommands.iter().for_each(|row| add(row, all));
    }
    let Value::Array(rows) = server.run(&["COMMAND"]).unwrap() else { panic!("no list") };
    let mut all = BTreeMap::new();
    rows.iter().for_each(|row| add(row, &mut all));
    all
}

#[test]
fn commands_are_described_as_redis_does() {
    /// Commands for which the node follows Valkey 9.1 rather than Redis.
    const LATER: [&str; 8] = [
        "cluster|replicate",
        "command|getkeys",
        "command|getkeysandflags",
        "exec",
        "lastsave",
        "wait",
        "zrank",
        "zrevrank",
    ];
    let (theirs, ours) = (commands(&Process::redis(&[])), commands(&Process::node(&[])));
    let shared: Vec<_> = ours.iter().filter(|(name, _)| theirs.contains_key(*name)).collect();
    assert!(shared.len() > 300, "{}", shared.len());
    let others: Vec<_> = shared
        .into_iter()
        .filter(|(name, row)| theirs[*name] != **row && !LATER.contains(&name.as_str()))
        .collect();
    let shown: Vec<_> =
        others.iter().map(|(name, row)| format!("{name}: {row:?}, Redis {:?}", theirs[*name])).collect();
    assert!(shown.is_empty(), "{}", shown.join("\n"));
}

#[test]
fn functions_are_backed_up_without_data() {
    const LIBRARY: &str = "#!lua name=l\nredis.register_function('f', function() return 1 end)";
    let node = Process::node(&[]);
    let mut client = node.connect();
    let () = client.run(&["SET", "k", "v"]).unwrap();
    let () = client.run(&["FUNCTION", "LOAD", LIBRARY]).unwrap();
    let mut wire = Wire::connect(&node);
    assert_eq!(wire.run("REPLCONF rdb-only 1 rdb-filter-only functions"), "+OK");
    wire.send(&["SYNC"]);
    let snapshot = wire.read_snapshot();
    assert!(wire.is_closed());

    let mut redis = Process::redis(&[]);
    redis.stop();
    std::fs::write(redis.dir.path().join("dump.rdb"), snapshot).unwrap();
    redis.restart();
    assert_eq!(redis.run::<i64>(&["FCALL", "f", "0"]).unwrap(), 1);
    assert_eq!(redis.run::<i64>(&["DBSIZE"]).unwrap(), 0);
}

#[test]
fn there_are_no_modules() {
    let node = Process::node(&[]);
    let mut client = Wire::connect(&node);
    assert_eq!(client.run("MODULE LIST"), r#"*[*["name" "ReJSON" "ver" :20800 "path" "" "args" *[]]]"#);
    assert!(client.run("MODULE LOAD x").starts_with("-ERR modules are not supported"));
}

#[test]
fn a_client_is_described_with_what_it_sent_and_was_sent() {
    let node = Process::node(&[]);
    let (mut client, mut other) = (Wire::connect(&node), Wire::connect(&node));
    client.run(&format!("SET k {}", "x".repeat(1000)));
    client.run("GET k");
    client.run("GET k");
    let id = client.run("CLIENT ID")[1..].to_owned();
    let line = other.run(&format!("CLIENT LIST ID {id}"));
    let field = |name: &str| {
        let of_name = |word: &str| {
            word.split_once('=').filter(|(other, _)| *other == name).map(|(_, text)| text.to_owned())
        };
        line.trim_matches('"')
            .trim_end_matches("\\n")
            .split(' ')
            .find_map(of_name)
            .unwrap_or_else(|| panic!("{name}: {line}"))
    };
    let number = |name: &str| field(name).parse::<u64>().unwrap();
    assert_eq!((field("cmd"), number("tot-cmds")), ("client|id".to_owned(), 4));
    assert!(
        (1000..1200).contains(&number("tot-net-in")) && (2000..2100).contains(&number("tot-net-out")),
        "{line}"
    );
    assert!(other.run("CLIENT INFO").contains(" cmd=client|info "));
}

#[test]
fn clients_are_told_in_which_zone_the_node_is() {
    let node = Process::node(&["--availability-zone", "zone-1"]);
    assert_eq!(node.info("availability_zone"), "zone-1");
    assert!(
        Wire::connect(&node).run("HELLO 3").ends_with("\"modules\" *[] \"availability_zone\" \"zone-1\"]")
    );
    assert!(Wire::connect(&Process::node(&[])).run("HELLO 3").ends_with("\"modules\" *[]]"));
}

#[test]
fn lolwut_names_the_version() {
    let node = Process::node(&[]);
    let text: String = node.run(&["LOLWUT", "VERSION", "5", "6"]).unwrap();
    assert!(text.ends_with(&format!("Redis ver. {}\n", node.info("redis_version"))), "{text}");
    assert!(node.run::<String>(&["LOLWUT", "VERSION", "x"]).is_err());
}

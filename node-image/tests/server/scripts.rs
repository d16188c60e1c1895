//! Tests that scripts reply as in Redis, are replicated and persisted atomically, and are routed by their
//! keys.

use kv_testkit::{Process, until};
use redis::Value;

/// One command per line, with arguments separated by `|`. Lines that start with `3` use RESP3.
const SCRIPTS: &str = include_str!("scripts.txt");

fn commands() -> impl Iterator<Item = (bool, Vec<String>)> {
    let lines = SCRIPTS.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| {
        let (three, line) = line.strip_prefix("3 ").map_or((false, line), |rest| (true, rest));
        let word = |word: &str| word.trim().replace("\\n", "\n");
        (three, line.split('|').map(word).collect())
    })
}

fn reply(server: &Process, three: bool, words: &[String]) -> Result<Value, String> {
    let protocol = if three { "?protocol=resp3" } else { "" };
    let client = redis::Client::open(format!("redis://127.0.0.1:{}/{protocol}", server.port)).unwrap();
    let mut connection = client.get_connection().unwrap();
    let mut command = redis::cmd(&words[0]);
    command.arg(&words[1..]);
    let reply = connection.req_command(&command).and_then(Value::extract_error);
    reply.map_err(|error| format!("{} {}", error.code().unwrap_or("ERR"), error.detail().unwrap_or_default()))
}

use redis::ConnectionLike;

/// Error fragments that differ between Redis 7.0 (left) and both Valkey 9.1 and the node (right).
const TEXTS: [(&str, &str); 9] = [
    ("Unknown Redis command", "Unknown command"),
    ("calling Redis command", "calling command"),
    ("This Redis command", "This Valkey command"),
    ("for this redis lib call", "for this call"),
    ("Lua redis lib command arguments", "Command arguments"),
    (" Please use EVAL.", ""),
    ("redis.log()", "server.log()"),
    ("Invalid debug level", "Invalid log level"),
    ("Unexpected engine in script shebang: #!js", "Could not find scripting engine 'js'"),
];

/// Converts a Redis 7.0 error to the wording of Valkey 9.1, which omits the script name before the line
/// number.
fn as_valkey(text: &str) -> String {
    let text = TEXTS.iter().fold(text.to_owned(), |text, (old, new)| text.replace(old, new));
    match text.rsplit_once(" script: ").and_then(|(error, rest)| Some((error, rest.split_once(", on ")?.1))) {
        Some((error, line)) => format!("{error} script: on {line}"),
        None => text,
    }
}

#[test]
fn scripts_reply_as_those_of_redis_do() {
    let (redis, node) = (Process::redis(&[]), Process::node(&[]));
    let mut other = Vec::new();
    for (three, words) in commands() {
        let (theirs, ours) = (reply(&redis, three, &words), reply(&node, three, &words));
        let theirs = match theirs {
            Ok(Value::BulkString(text)) if text.starts_with(b"ERR ") => {
                Ok(Value::BulkString(as_valkey(&String::from_utf8_lossy(&text)).into_bytes()))
            }
            other => other.map_err(|error| as_valkey(&error)),
        };
        if theirs != ours {
            other.push(format!("{words:?}\n  redis: {theirs:?}\n   ours: {ours:?}"));
        }
    }
    assert!(other.is_empty(), "{}", other.join("\n"));
}

#[test]
fn what_a_script_writes_reaches_replicas_and_files_as_a_whole() {
    let mut master = Process::node(&["--appendonly", "yes", "--appendfsync", "always"]);
    let replica = master.start_replica(&[]);
    let script = "redis.call('SET', KEYS[1], 1) redis.call('INCR', KEYS[1]) redis.call('LPUSH', KEYS[2], math.random()) \
        return redis.call('GET', KEYS[1])";
    assert_eq!(master.run::<i64>(&["EVAL", script, "2", "n", "l"]).unwrap(), 2);
    let failed = "redis.call('SET', KEYS[1], 'half') error('after it')";
    let error = master.run::<()>(&["EVAL", failed, "1", "m"]).unwrap_err().to_string();
    assert!(error.contains("after it"), "{error}");
    let of = |server: &Process| {
        let texts: Vec<Option<String>> = server.run(&["MGET", "n", "m"]).unwrap();
        (texts, server.run::<Vec<String>>(&["LRANGE", "l", "0", "-1"]).unwrap())
    };
    let written = of(&master);
    assert_eq!(written.0, [Some("2".to_owned()), Some("half".to_owned())]);
    until("the replica has it", || of(&replica) == written);
    let error = replica.run::<()>(&["EVAL", "return redis.call('SET', KEYS[1], 1)", "1", "n"]).unwrap_err();
    assert_eq!(error.code(), Some("READONLY"));
    assert_eq!(replica.run::<i64>(&["EVAL_RO", "return redis.call('GET', KEYS[1])", "1", "n"]).unwrap(), 2);
    master.kill();
    master.restart();
    assert_eq!(of(&master), written);
    let log =
        std::fs::read_dir(master.dir.path().join("appendonlydir")).unwrap().map(|file| file.unwrap().path());
    let text: Vec<u8> = log.flat_map(|path| std::fs::read(path).unwrap()).collect();
    let whole = text.windows(5).filter(|bytes| *bytes == b"MULTI").count();
    assert_eq!(whole, 1, "the writes of a script belong together; a single one does so by itself");
}

#[test]
fn a_script_in_a_transaction_belongs_to_it() {
    let node = Process::node(&[]);
    let mut connection = node.connect();
    let script = "return redis.call('INCRBY', KEYS[1], ARGV[1])";
    let mut pipe = redis::pipe();
    pipe.atomic().cmd("SET").arg("n").arg(1).ignore();
    pipe.cmd("EVAL").arg(script).arg(1).arg("n").arg(4).cmd("GET").arg("n");
    assert_eq!(pipe.query::<(i64, i64)>(&mut connection).unwrap(), (5, 5));
    let digest: String = node.run(&["SCRIPT", "LOAD", script]).unwrap();
    assert_eq!(node.run::<i64>(&["EVALSHA", &digest, "1", "n", "2"]).unwrap(), 7);
}

#[test]
fn in_a_cluster_the_keys_say_where_a_script_runs() {
    let node = Process::node(&["--cluster-enabled", "yes"]);
    node.run::<()>(&["CLUSTER", "ADDSLOTSRANGE", "0", "8191"]).unwrap();
    until("it serves", || node.run::<()>(&["SET", "b", "1"]).is_ok());
    let error = |args: &[&str]| node.run::<()>(args).unwrap_err().to_string();
    assert!(error(&["EVAL", "return 1", "2", "b", "c"]).to_uppercase().contains("CROSSSLOT"));
    let elsewhere = error(&["EVAL", "return redis.call('GET', 'a')", "1", "b"]);
    assert!(elsewhere.contains("non local key"), "{elsewhere}");
    assert_eq!(node.run::<i64>(&["EVAL", "return redis.call('GET', KEYS[1])", "1", "b"]).unwrap(), 1);
}

/// A library with a function that writes, and one that reads.
const SHOP: &str = "#!lua name=shop\nlocal prefix = 'item:'\n\
    redis.register_function('put', function(keys, args) return redis.call('SET', keys[1], prefix .. args[1]) end)\n\
    redis.register_function{function_name='get', callback=function(keys) return redis.call('GET', keys[1]) end, \
    flags={'no-writes'}}";

#[test]
fn functions_are_where_the_data_are() {
    let mut master = Process::node(&["--appendonly", "yes", "--appendfsync", "always"]);
    let replica = master.start_replica(&[]);
    assert_eq!(master.run::<String>(&["FUNCTION", "LOAD", SHOP]).unwrap(), "shop");
    master.run::<()>(&["FCALL", "put", "1", "a", "pen"]).unwrap();
    let get = |server: &Process| server.run::<Option<String>>(&["FCALL_RO", "GET", "1", "a"]).ok().flatten();
    until("the replica has it by the stream", || get(&replica).as_deref() == Some("item:pen"));
    for refused in [&["FCALL", "put", "1", "a", "x"][..], &["FUNCTION", "FLUSH"]] {
        assert_eq!(replica.run::<()>(refused).unwrap_err().code(), Some("READONLY"), "{refused:?}");
    }
    let later = Process::node(&["--replicaof", "127.0.0.1", &master.port_text()]);
    until("another one has it by a snapshot", || get(&later).as_deref() == Some("item:pen"));
    master.kill();
    master.restart();
    assert_eq!(get(&master).as_deref(), Some("item:pen"), "by the commands of the append-only file");
    master.run::<()>(&["BGREWRITEAOF"]).unwrap();
    until("it is rewritten", || master.info("aof_rewrite_in_progress") == "0");
    master.kill();
    master.restart();
    assert_eq!(get(&master).as_deref(), Some("item:pen"), "by its base");
    master.run::<()>(&["FUNCTION", "DELETE", "shop"]).unwrap();
    assert!(master.run::<()>(&["FCALL_RO", "get", "1", "a"]).unwrap_err().to_string().contains("not found"));
}

#[test]
fn libraries_go_to_redis_and_back_as_payloads() {
    let (redis, node) = (Process::redis(&[]), Process::node(&[]));
    let list = |server: &Process| server.run::<Value>(&["FUNCTION", "LIST", "WITHCODE"]).unwrap();
    redis.run::<()>(&["FUNCTION", "LOAD", SHOP]).unwrap();
    for (from, to) in [(&redis, &node), (&node, &redis)] {
        let payload: Vec<u8> = from.run(&["FUNCTION", "DUMP"]).unwrap();
        to.run::<()>(&["FUNCTION", "FLUSH"]).unwrap();
        let restored = redis::cmd("FUNCTION").arg("RESTORE").arg(&payload).query::<()>(&mut to.connect());
        restored.unwrap();
        to.run::<()>(&["FCALL", "put", "1", "a", "pen"]).unwrap();
        assert_eq!(to.run::<String>(&["FCALL_RO", "get", "1", "a"]).unwrap(), "item:pen");
    }
    let before = list(&node);
    let other = SHOP.replace("name=shop", "name=other").replace("'put'", "'PUT'");
    let error = node.run::<()>(&["FUNCTION", "LOAD", &other]).unwrap_err().to_string();
    assert!(error.contains("already exists"), "{error}");
    assert_eq!(list(&node), before, "nothing of it stays");
}

#[test]
fn a_library_keeps_what_it_knows_and_harms_nobody() {
    let node = Process::node(&[]);
    let load = |name: &str, body: &str| {
        node.run::<()>(&["FUNCTION", "LOAD", "REPLACE", &format!("#!lua name={name}\n{body}")])
            .map_err(|error| error.to_string())
    };
    let counts = "local n = 0 redis.register_function('count', function(keys) \
        n = n + 1 redis.call('SET', keys[1], n) return n end)";
    load("counter", counts).unwrap();
    let count = || node.run::<i64>(&["FCALL", "count", "1", "k"]);
    assert_eq!((count().unwrap(), count().unwrap()), (1, 2));
    for (body, why) in [
        ("while true do end", "timeout"),
        ("redis.call('SET', 'k', 'x')", "nonexistent"),
        ("math.random()", "nonexistent"),
        ("x = 1", "readonly"),
        ("redis.register_function('count', function() end)", "already exists"),
        ("redis.register_function('f', 1)", "must be a function"),
        ("redis.register_function{function_name='f', callback=function() end, flags={'x'}}", "unknown flag"),
    ] {
        let error = load("other", body).unwrap_err();
        assert!(error.contains(why), "{body}: {error}");
    }
    load("other", "local lib = redis redis.register_function('f', function() lib.register_function('g', function() end) end)")
        .unwrap();
    let error = node.run::<()>(&["FCALL", "f", "0"]).unwrap_err().to_string();
    assert!(error.contains("only be called on FUNCTION LOAD"), "{error}");
    assert_eq!(count().unwrap(), 3);
}

#[test]
fn a_script_that_declares_no_writes_runs_while_writes_are_paused() {
    use kv_testkit::wire::Wire;
    let node = Process::node(&[]);
    let mut client = Wire::connect(&node);
    let script = ["EVAL", "#!lua flags=no-writes\nreturn 7", "0"];
    assert_eq!(client.run("CLIENT PAUSE 600000 WRITE"), "+OK");
    client.send(&script);
    assert_eq!([client.read(), client.run("MULTI")], [":7", "+OK"]);
    client.send(&script);
    assert_eq!([client.read(), client.run("EXEC")], ["+QUEUED", "*[:7]"]);
}

#[test]
fn samples_of_replies_are_those_of_redis() {
    let args = ["--enable-debug-command", "yes"];
    let (redis, node) = (Process::redis(&args), Process::node(&args));
    for name in
        "string integer double bignum null array set map attrib verbatim true false nonesuch".split(' ')
    {
        let words = ["DEBUG", "PROTOCOL", name].map(str::to_owned);
        // Redis 7.0 prints the same double with more digits.
        for three in [true, false].into_iter().filter(|three| *three || name != "double") {
            assert_eq!(reply(&node, three, &words), reply(&redis, three, &words), "{name}");
        }
    }
    assert_eq!(kv_testkit::wire::Wire::connect(&node).run("DEBUG PROTOCOL double"), "\"3.141\"");
}

#[test]
fn a_script_that_has_begun_to_write_may_finish_without_memory() {
    let node = Process::node(&["--maxmemory", "1"]);
    let set_after = |first: &str| {
        node.run::<()>(&["EVAL", &format!("redis.call('{first}', 'k') redis.call('SET', 'k', 'v')"), "0"])
    };
    assert_eq!(set_after("GET").unwrap_err().code(), Some("OOM"));
    set_after("DEL").unwrap();
}

#[test]
fn a_refusal_in_a_script_counts_as_one_error() {
    let node = Process::node(&["--maxmemory", "1"]);
    for script in
        ["redis.pcall('SET', 'k', 1)", "redis.call('SET', 'k', 1)", "return redis.pcall('SET', 'k', 1)"]
    {
        node.run::<()>(&["CONFIG", "RESETSTAT"]).unwrap();
        let mut client = kv_testkit::wire::Wire::connect(&node);
        client.send(&["EVAL", script, "0"]);
        let failed = format!("failed_calls={}", u8::from(client.read().starts_with('-')));
        let stats: String = node.run(&["INFO", "commandstats"]).unwrap();
        assert!(
            stats.lines().any(|line| line.starts_with("cmdstat_eval:") && line.contains(&failed)),
            "{script}"
        );
        assert!(client.run("INFO errorstats").contains("errorstat_OOM:count=1\\r"), "{script}");
    }
}

#[test]
fn time_stands_still_within_a_script_unless_it_waits() {
    let node = Process::node(&["--busy-reply-threshold", "0"]);
    let script = "local first = redis.call('TIME') for i = 1, 1e4 do end return {first, redis.call('TIME')}";
    let times = || node.run::<[[u64; 2]; 2]>(&["EVAL", script, "0"]).unwrap();
    let (one, other) = (times(), times());
    assert_eq!(one[0], one[1]);
    assert_ne!(one[0], other[0]);
    let waits = "local first = redis.call('TIME')[2] \
        for i = 1, 1000 do if redis.call('TIME')[2] ~= first then return 1 end end return 0";
    assert_eq!(node.run::<i64>(&["EVAL", waits, "0"]).unwrap(), 1);
}

#[test]
fn the_debugger_can_only_be_switched_off() {
    let node = Process::node(&[]);
    assert_eq!(node.run::<String>(&["SCRIPT", "DEBUG", "no"]).unwrap(), "OK");
    for mode in ["YES", "SYNC"] {
        let error = node.run::<String>(&["SCRIPT", "DEBUG", mode]).unwrap_err();
        assert!(error.to_string().contains("debugging is not supported"), "{error}");
    }
}

//! Scripts that crashed or hung some version of Redis, Lua or this node.

use kv_testkit::wire::Wire;
use kv_testkit::{Process, until};

/// Returns the script's error, or `None` on success. Asserts that the node still responds.
fn told(node: &Process, script: &str) -> Option<String> {
    let reply = node.run::<redis::Value>(&["EVAL", script, "0"]);
    assert_eq!(node.run::<String>(&["PING"]).unwrap(), "PONG", "after {script}");
    reply.err().map(|error| error.to_string())
}

#[test]
fn a_range_beyond_all_numbers_is_refused() {
    let node = Process::node(&[]);
    for range in ["0, 2^31 - 1", "1, 2^31 - 1", "-2^31, 2^31 - 1", "-2^31, 0"] {
        let error = told(&node, &format!("return {{unpack({{1, 2, 3}}, {range})}}")).unwrap();
        assert!(error.contains("too many results"), "{range}: {error}");
    }
}

#[test]
fn extreme_calls_end_only_the_script() {
    let node = Process::node(&[]);
    assert_eq!(node.run::<String>(&["EVAL", "return bit.tohex(255, -2^31)", "0"]).unwrap(), "000000FF");
    for (script, why) in [
        ("return struct.pack('I2147483648', 1)", "size"),
        ("return struct.unpack('c2147483647', 'x')", "too short"),
        ("local function down() return 1 + down() end return down()", "stack overflow"),
        (&format!("return {}1", "(".repeat(100_000)), "too many syntax levels"),
        (&format!("return [{}[x", "=".repeat(1 << 20)), "unfinished long string"),
        ("\x1bLuaQ", "Error compiling"),
    ] {
        let error = told(&node, script).unwrap();
        assert!(error.contains(why), "{script:.50}: {error}");
    }
}

#[test]
fn scripts_reach_no_system_library() {
    let node = Process::node(&[]);
    for name in ["package", "io", "debug", "require", "dofile", "loadfile", "newproxy", "os.execute"] {
        let script =
            format!("local known, value = pcall(function() return {name} end) assert(not (known and value))");
        assert_eq!(told(&node, &script), None, "{name}");
    }
}

#[test]
fn a_script_cannot_end_its_own_interpreter() {
    let node = Process::node(&["--cluster-enabled", "yes", "--enable-debug-command", "yes"]);
    for command in
        ["SCRIPT FLUSH", "FUNCTION FLUSH", "DEBUG RELOAD", "CLUSTER RESET", "CLUSTER REPLICATE NO ONE"]
    {
        let error = told(&node, &format!("return redis.call('{}')", command.replace(' ', "', '"))).unwrap();
        assert!(error.contains("not allowed from script"), "{command}: {error}");
    }
}

#[test]
fn a_reply_of_a_script_is_one_line() {
    let node = Process::node(&[]);
    let mut client = Wire::connect(&node);
    for script in
        ["return {err = TEXT}", "return {ok = TEXT}", "error(TEXT)", "return redis.error_reply(TEXT)"]
    {
        client.send(&["EVAL", &script.replace("TEXT", r"'ERR one\r\n+two'"), "0"]);
        assert!(client.read().contains("one  +two"), "{script}");
        assert_eq!(client.run("PING"), "+PONG", "{script}");
    }
}

#[test]
fn a_pattern_of_very_many_items_is_refused() {
    let node = Process::node(&[]);
    for (item, count) in [("a?", 150_000), ("a*", 100_000), ("a-", 100_000), ("()", 100_000)] {
        let call = format!("(string.rep('a', 200000), string.rep('{item}', {count}))");
        for function in ["find", "match", "gmatch"] {
            let next = if function == "gmatch" { "()" } else { "" };
            let error = told(&node, &format!("return string.{function}{call}{next}")).unwrap();
            assert!(error.contains("too complex") || error.contains("too many captures"), "{item}: {error}");
        }
    }
}

#[test]
fn a_command_replies_no_more_than_a_script_can_hold() {
    let node = Process::node(&[]);
    let many = "redis.call('SET', 'long', string.rep('x', 2^24)) local keys = {} \
        for i = 1, 5000 do keys[i] = 'long' end return redis.call('MGET', unpack(keys))";
    let error = told(&node, many).unwrap();
    assert!(error.contains("larger than the limit for scripts"), "{error}");
}

#[test]
fn chunks_keep_their_names_while_the_collector_runs() {
    // Nothing else references these names, and each source is long enough to trigger garbage collection.
    let script = "local text = string.rep('local a = {1, \"' .. 'x' .. '\"} ', 150) .. ' return ]' \
        for i = 1, 3000 do \
          local made, problem = loadstring(text, '@' .. string.rep('n', 20) .. i) \
          if made or not string.find(problem, 'n' .. i .. ':1:', 1, true) then return redis.error_reply('ERR ' .. tostring(problem)) end \
        end return 'ok'";
    assert_eq!(told(&Process::node(&[]), script), None);
}

#[test]
fn tables_that_lie_deep_in_each_other_leave_room_on_the_stack() {
    let node = Process::node(&[]);
    // Call the libraries near Lua's recursion limit.
    let deep = "cjson.encode_max_depth(1e9) local t = {} t[1] = t \
        local function down(n, call) \
          if n == 0 then return call() end \
          return (string.gsub('x', 'x', function() return down(n - 1, call) end)) \
        end ";
    for (call, why) in [
        ("return down(80, function() return cjson.encode(t) end)", "excessive nesting"),
        ("return down(80, function() return cmsgpack.unpack(string.rep('\\145', 1e5)) end)", "Missing bytes"),
        ("return down(80, function() return cjson.decode(string.rep('[', 1e5)) end)", "too many nested"),
        ("return down(1e5, function() return 1 end)", "too complex"),
    ] {
        let error = told(&node, &format!("{deep}{call}")).unwrap();
        assert!(error.contains(why), "{call}: {error}");
    }
}

#[test]
fn a_signal_ends_a_node_whose_script_has_written_and_never_ends() {
    let mut node = Process::node(&["--busy-reply-threshold", "100", "--appendonly", "yes"]);
    let mut connection = node.connect();
    let script =
        "redis.call('SET', 'k', 'written') redis.log(redis.LOG_WARNING, 'it runs') while true do end";
    let client = std::thread::spawn(move || {
        redis::cmd("EVAL").arg(script).arg(0).query::<()>(&mut connection).unwrap_err().to_string()
    });
    until("the script runs", || node.log().contains("it runs"));
    node.stop();
    client.join().unwrap();
    node.restart();
    assert_eq!(node.run::<String>(&["GET", "k"]).unwrap(), "written");
}

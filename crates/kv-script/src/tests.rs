//! Script tests that run without a server.

use super::*;

/// Run settings with no limits.
const FREE: Terms = Terms { most: None, protocol: Protocol::Resp2, most_output: usize::MAX };

/// Runs a script, and returns its reply. `call` answers its commands.
fn eval_with(text: &str, call: &mut Call<'_>) -> Result<String, String> {
    let mut scripts = Scripts::new().unwrap();
    let digest = scripts.load(text.as_bytes(), false).map_err(|error| error.to_string())?;
    let terms = Terms { most: Some(Duration::from_millis(200)), ..FREE };
    let reply = scripts.run(&digest, (&[b"key"], &[b"first", b"second"]), terms, call);
    reply.map(|reply| String::from_utf8(reply).unwrap()).map_err(|error| error.to_string())
}

fn eval(text: &str) -> Result<String, String> {
    eval_with(text, &mut |_, _| Ok(Called { reply: b"+OK\r\n".to_vec(), wrote: false }))
}

#[test]
fn what_a_script_gets_and_returns() {
    assert_eq!(
        eval("return {KEYS[1], ARGV[2], #ARGV}").unwrap(),
        "*3\r\n$3\r\nkey\r\n$6\r\nsecond\r\n:2\r\n"
    );
    let echo: &mut Call<'_> = &mut |words, _| {
        let reply = format!("${}\r\n{}\r\n", words[1].len(), String::from_utf8_lossy(words[1]));
        Ok(Called { reply: reply.into_bytes(), wrote: false })
    };
    assert_eq!(
        eval_with("return redis.call('echo', 1.5) .. redis.call('echo', 7)", echo).unwrap(),
        "$4\r\n1.57\r\n"
    );
}

#[test]
fn minus_zero_is_an_integer_for_commands() {
    let check: &mut Call<'_> = &mut |words, _| {
        assert_eq!(words[1], b"0");
        Ok(Called { reply: b":1\r\n".to_vec(), wrote: false })
    };
    eval_with("return redis.call('echo', math.ceil(-0.3))", check).unwrap();
}

#[test]
fn one_script_changes_nothing_for_the_next() {
    let mut scripts = Scripts::new().unwrap();
    let mut run = |text: &str| {
        let digest = scripts.load(text.as_bytes(), false).unwrap();
        scripts.run(&digest, (&[], &[]), FREE, &mut |_, _| Err(CommandError::Syntax))
    };
    for change in [
        "string.format = nil",
        "redis.call = nil",
        "_G.x = 1",
        "x = 1",
        "rawset(string, 'format', 1)",
        "rawset(_G, 'x', 1)",
        "setmetatable(_G, nil)",
        "getmetatable('').__index = nil return 1 / string.len(1)",
        "getmetatable(_G).__index = nil",
        "getmetatable(string).__newindex = nil string.format = nil",
        "setmetatable(getmetatable(_G), {__index = 1})",
        "table.insert(_G, 1)",
        "table.insert(redis, 1) table.insert(redis, 2)",
        "table.insert(string, 1, 2)",
        "table.insert(getmetatable(''), 1)",
        "rawset(redis, 1, 1)",
        "local t = getmetatable(_G) t[1] = 1",
        "math.randomseed(7) math.random()",
        "cjson.encode_max_depth(1)",
        "KEYS[1], ARGV.x = 1, 1",
        "redis.setresp(3)",
    ] {
        _ = run(change);
        let whole = "return {rawget(_G, 'x') == nil, #_G + #redis + #string + #getmetatable('') + #KEYS, type(string.format), \
            type(redis.call), ('a'):upper(), cjson.encode({{1}}), tostring(ARGV.x)}";
        let expected =
            "*7\r\n:1\r\n:0\r\n$8\r\nfunction\r\n$8\r\nfunction\r\n$1\r\nA\r\n$5\r\n[[1]]\r\n$3\r\nnil\r\n";
        assert_eq!(String::from_utf8(run(whole).unwrap()).unwrap(), expected, "{change}");
    }
}

#[test]
fn no_script_gets_the_random_numbers_of_another() {
    let mut scripts = Scripts::new().unwrap();
    let digest =
        scripts.load(b"local n = math.random() math.randomseed(7) return tostring(n)", false).unwrap();
    let draw = || scripts.run(&digest, (&[], &[]), FREE, &mut |_, _| Err(CommandError::Syntax)).unwrap();
    let drawn: std::collections::BTreeSet<_> = (0..100).map(|_| draw()).collect();
    assert_eq!(drawn.len(), 100);
}

#[test]
fn a_reply_that_holds_itself_many_times_over_ends() {
    let reply = eval("local t = {1} for i = 1, 90 do t = {t, t} end return t").unwrap();
    assert!(reply.len() < 1 << 20 && reply.ends_with("-ERR reached lua stack limit\r\n"));
}

#[test]
fn byte_code_is_refused() {
    let error = eval("return loadstring(string.dump(function() end)) == nil").unwrap();
    assert_eq!(error, ":1\r\n");
    assert!(Scripts::new().unwrap().load(b"\x1bLuaQ", false).is_err());
}

#[test]
fn the_oldest_scripts_that_nobody_loaded_make_way() {
    let mut scripts = Scripts::new().unwrap();
    let kept = scripts.load(b"return 'kept'", true).unwrap();
    let first = scripts.load(b"return 0", false).unwrap();
    for n in 1..=PASSING {
        scripts.load(format!("return {n}").as_bytes(), false).unwrap();
    }
    assert!(scripts.knows(&kept) && !scripts.knows(&first));
    assert_eq!(scripts.len(), PASSING + 1);
}

#[test]
fn a_script_that_runs_again_outlasts_newer_ones() {
    let mut scripts = Scripts::new().unwrap();
    let mut load = |n: usize| scripts.load(format!("return {n}").as_bytes(), false).unwrap();
    let all: Vec<_> = (0..PASSING).map(&mut load).collect();
    scripts.run(&all[0], (&[], &[]), FREE, &mut |_, _| Err(CommandError::Syntax)).unwrap();
    let new = scripts.load(b"return 'new'", false).unwrap();
    assert_eq!([0, 1, 2].map(|n| scripts.knows(&all[n])), [true, false, true]);
    assert_eq!(scripts.take_evicted(), 1);
    let reply = scripts.run(&new, (&[], &[]), FREE, &mut |_, _| Err(CommandError::Syntax));
    assert_eq!(reply.unwrap(), b"$3\r\nnew\r\n");
}

#[test]
fn a_digest_has_forty_digits_in_any_case() {
    let digest = Digest::of(b"return 1");
    assert_eq!(Digest::parse(digest.to_string().to_uppercase().as_bytes()), Some(digest));
    for wrong in ["+1".repeat(20), "g0".repeat(20), "0".repeat(39), "0".repeat(41)] {
        assert_eq!(Digest::parse(wrong.as_bytes()), None, "{wrong}");
    }
}

#[test]
fn any_number_of_scripts_can_be_loaded() {
    let mut scripts = Scripts::new().unwrap();
    let all: Vec<_> = (0..10_000).map(|n| scripts.load(format!("return {n}").as_bytes(), true)).collect();
    let last = all.into_iter().last().unwrap().unwrap();
    let reply = scripts.run(&last, (&[], &[]), FREE, &mut |_, _| Err(CommandError::Syntax));
    assert_eq!(reply.unwrap(), b":9999\r\n");
}

#[test]
fn no_bytes_make_a_library_panic() {
    let mut rng = fastrand::Rng::with_seed(7);
    let mut scripts = Scripts::new().unwrap();
    let text = b"local t = {pcall(cjson.decode, ARGV[1])} t = {pcall(cmsgpack.unpack, ARGV[1])} \
        t = {pcall(cmsgpack.unpack_limit, ARGV[1], 3, 2)} t = {pcall(struct.unpack, ARGV[1], ARGV[2])} \
        t = {pcall(struct.pack, ARGV[1], 1, ARGV[2], -3)} t = {pcall(struct.size, ARGV[1])} return 1";
    let digest = scripts.load(text, false).unwrap();
    for _ in 0..2000 {
        let letters = b"<>!bBhHlLiIfdsxc0123489 ";
        let format: Vec<u8> = (0..rng.usize(..9)).map(|_| letters[rng.usize(..letters.len())]).collect();
        let bytes: Vec<u8> = (0..rng.usize(..24)).map(|_| rng.u8(..)).collect();
        for args in [[&format[..], &bytes[..]], [&bytes[..], &format[..]]] {
            let reply = scripts.run(&digest, (&[], &args), FREE, &mut |_, _| Err(CommandError::Syntax));
            assert_eq!(reply.unwrap(), b":1\r\n", "{args:?}");
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_script_that_never_ends_is_stopped_unless_it_wrote() {
        let stuck = eval("while true do end").unwrap_err();
        assert!(stuck.contains("ran for too long"), "{stuck}");
        let stuck = eval("while true do pcall(function() while true do end end) end").unwrap_err();
        assert!(stuck.contains("ran for too long"), "{stuck}");
        let again = "while true do coroutine.resume(coroutine.create(function() while true do end end)) end";
        let stuck = eval(again).unwrap_err();
        assert!(stuck.contains("ran for too long"), "{stuck}");
        let stuck = eval("coroutine.wrap(function() while true do end end)()").unwrap_err();
        assert!(stuck.contains("ran for too long"), "{stuck}");
        let writes: &mut Call<'_> = &mut |_, _| Ok(Called { reply: b"+OK\r\n".to_vec(), wrote: true });
        let slow = "redis.call('set') local n = 0 for i = 1, 3e7 do n = n + 1 end return n";
        assert_eq!(eval_with(slow, writes).unwrap(), ":30000000\r\n");
    }
}

mod long {
    use super::*;

    #[test]
    fn memory_is_bounded() {
        let mut scripts = Scripts::new().unwrap();
        let greedy = scripts
            .load(b"local t = {} while true do t[#t + 1] = string.rep('x', 1e6) .. #t end", false)
            .unwrap();
        let modest = scripts.load(b"return #string.rep('x', 1e7)", false).unwrap();
        let run = |digest| scripts.run(digest, (&[], &[]), FREE, &mut |_, _| Err(CommandError::Syntax));
        for _ in 0..2 {
            let error = run(&greedy).unwrap_err().to_string();
            assert!(error.contains("not enough memory"), "{error}");
            assert_eq!(run(&modest).unwrap(), b":10000000\r\n");
        }
    }
}

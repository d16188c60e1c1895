//! Tests for scripts that exceed the time or memory limits.

use std::time::{Duration, Instant};

use kv_data::resp::Protocol;

use crate::{Called, Scripts, Terms};

fn eval(text: &str, max: Duration, most_output: usize) -> Result<Vec<u8>, String> {
    let mut scripts = Scripts::new().unwrap();
    let digest = scripts.load(text.as_bytes(), false).unwrap();
    let terms = Terms { most: Some(max), protocol: Protocol::Resp2, most_output };
    let ok = || Called { reply: b"+OK\r\n".to_vec(), wrote: false };
    let reply = scripts.run(&digest, (&[], &[]), terms, &mut |_, _| Ok(ok()));
    reply.map_err(|error| error.to_string())
}

#[test]
fn whatever_takes_too_long_is_stopped() {
    for script in [
        "local t = {1} for i = 1, 40 do t = {t, t} end return #cjson.encode(t)",
        "local t = {1} for i = 1, 15 do t = {t, t, t, t, t, t, t, t} end return #cmsgpack.pack(t)",
        "return cmsgpack.unpack('\\221\\255\\255\\255\\255' .. string.rep('\\192', 5e7))",
        "return struct.size(string.rep('x', 5e7))",
        "return string.find(string.rep('a', 1000), string.rep('.-', 20) .. 'b')",
        "return string.find(string.rep('(', 1e6), '%b()')",
        "return string.find(string.rep('a', 1e6), '[' .. string.rep('b', 1e6) .. 'a]*c')",
        "return table.insert({}, -2^31, 1)",
        "xpcall(function() while true do end end, function() while true do end end)",
        "local t = {} for i = 1, 2e6 do t[i] = i % 1000 end while true do table.sort(t) end",
        "local t = {} for i = 1, 2e6 do t[i] = i end for i = 1, 2e6 do t[i] = nil end while true do next(t) end",
        "local s = string.rep('x', 1e7) local kept = s .. 'y' while true do local same = s .. 'y' end",
        "local s = string.rep('x', 1e7) local a, b = s .. 'a', s .. 'b' while true do local less = a < b end",
        "local s = string.rep('1', 1e7) while true do redis.sha1hex(s) end",
        "return assert(loadstring('if a then ' .. string.rep('elseif a then ', 3e5) .. 'end'))",
    ] {
        let outcome = eval(script, Duration::from_millis(100), usize::MAX);
        let error = outcome.expect_err(script);
        assert!(error.contains("ran for too long"), "{script}: {error}");
    }
}

#[test]
fn a_reply_is_cut_off_where_its_client_is_closed() {
    let script = "local s, t = string.rep('x', 2^20), {} for i = 1, 100 do t[i] = s end return t";
    let reply = eval(script, Duration::from_secs(60), 1 << 21).unwrap();
    assert!(reply.len() < 1 << 23, "{} bytes", reply.len());
}

mod slow {
    use super::*;

    #[test]
    fn libraries_take_no_more_memory_than_scripts() {
        let many = "local s, t = string.rep('x', 2^20), {} for i = 1, 1000 do t[i] = s end ";
        for (call, why) in [
            ("return #cmsgpack.pack(t)", "not enough memory"),
            ("return #struct.pack(string.rep('s', 1000), unpack(t))", "not enough memory"),
            ("for i = 1001, 2000 do t[i] = s end return redis.call('echo', unpack(t))", "exceeds 1 GB"),
            ("return t", "exceeds 268435456 bytes"),
            ("return {cmsgpack.unpack(string.rep('\\192', 1e5))}", "too many results"),
            ("return {struct.unpack(string.rep('b', 1e5), string.rep('b', 1e5))}", "too many results"),
        ] {
            let error = eval(&format!("{many}{call}"), Duration::from_secs(60), usize::MAX).unwrap_err();
            assert!(error.contains(why), "{call}: {error}");
        }
    }

    #[test]
    fn strings_that_resemble_each_other_take_no_longer_than_others() {
        let takes = |text: &str| {
            let script =
                format!("local t, x = {{}}, string.rep('x', 3000) for i = 1, 5000 do t[i] = {text} end");
            let run = || {
                let began = Instant::now();
                eval(&script, Duration::from_secs(60), usize::MAX).unwrap();
                began.elapsed()
            };
            (0..3).map(|_| run()).min().unwrap()
        };
        let (alike, others) = (takes("x .. i .. x"), takes("string.rep(i .. ' ', 1200)"));
        assert!(
            alike < others * 20,
            "{alike:?} for strings that differ in the middle, {others:?} for others"
        );
    }
}

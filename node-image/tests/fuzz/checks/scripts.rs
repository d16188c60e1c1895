//! Script checks: any script either fails or yields exactly one reply, and leaves the Lua VM intact for the
//! next script.
//!
//! An input is `ARGV[1]` with a length prefix, followed by the script.

use std::time::Duration;

use kv_node::resp::Protocol;
use kv_node::script::{Called, Scripts, Terms};
use kv_wire::Scanner;

use super::{Bytes, part};

/// The replies to `redis.call`, selected by its number of arguments.
const REPLIES: [&[u8]; 5] = [
    b"*-1\r\n",
    b"+OK\r\n",
    b"*4\r\n:-1\r\n$2\r\nab\r\n$-1\r\n*1\r\n*0\r\n",
    b"-ERR failed\r\n",
    b"%3\r\n,1.5\r\n#t\r\n(12\r\n~1\r\n:1\r\n=5\r\ntxt:a\r\n_\r\n",
];

pub fn check(data: &[u8]) {
    let mut bytes = Bytes(data);
    let (argument, mut scripts) = (bytes.part(), Scripts::new().unwrap());
    let mut run = |text: &[u8], protocol, most| {
        let digest = scripts.load(text, false)?;
        let terms = Terms { most, protocol, most_output: usize::MAX };
        scripts.run(&digest, (&[b"key"], &[argument]), terms, &mut |command, _| {
            Ok(Called { reply: REPLIES[command.len() % REPLIES.len()].to_vec(), wrote: false })
        })
    };
    for protocol in [Protocol::Resp2, Protocol::Resp3] {
        if let Ok(reply) = run(bytes.0, protocol, Some(Duration::from_millis(100))) {
            assert_eq!(
                Scanner::default().scan(&reply).unwrap(),
                Some(reply.len()),
                "{}",
                reply.escape_ascii()
            );
        }
    }
    let next = b"return cjson.encode({KEYS[1]:upper(), #ARGV, #_G, redis.call('ping').ok})";
    assert_eq!(run(next, Protocol::Resp2, None).unwrap(), b"$16\r\n[\"KEY\",1,0,\"OK\"]\r\n");
}

/// Scripts that use each library, and each conversion between Lua and RESP.
pub fn seeds() -> Vec<Vec<u8>> {
    let seeds: &[(&[u8], &str)] = &[
        (br#"{"a":[1,-2.5e3,null,true],"\u00e9\n":{}}"#, "return cjson.encode(cjson.decode(ARGV[1]))"),
        (b"", "cjson.encode_sparse_array(true) return cjson.encode({[1] = 0.1, [99] = {cjson.null}})"),
        (b"\x93\x01\xa1a\x81\xc3\xcd\x01\x02\xc0", "return cmsgpack.pack(cmsgpack.unpack(ARGV[1]))"),
        (b"\x01\x91\x02\x03", "return {cmsgpack.unpack_limit(ARGV[1], 2, 1)}"),
        (b">!4bi3dsc2", "return {struct.unpack(ARGV[1], struct.pack(ARGV[1], 1, -2, 0.5, 'a', 'bc'))}"),
        (b"255", "return {bit.tohex(bit.rol(ARGV[1], 33), -4), bit.bxor(1, 2^40), redis.sha1hex(ARGV[1])}"),
        (b"(%a+)%s-%b()[^%d]?", "return {('ab (c)d'):rep(9):gsub(ARGV[1], '%1%0')}"),
        (b"%5.2f %q %-9s %x", "return ARGV[1]:format(1 / 3, 'a\\0', 'b', 255):sub(-20):reverse()"),
        (b"a", "return {redis.call('ping'), redis.call('get', KEYS[1]), redis.pcall('set', 1.5, ARGV[1])}"),
        (b"", "redis.setresp(3) return {redis.call(1, 2, 3, 4), redis.call(1, 2, 3, 4, 5)}"),
        (b"", "return {pcall(redis.call, 'get', {}), xpcall(function() redis.call(1, 2, 3) end, tostring)}"),
        (b"a\r\nb", "return {{ok = ARGV[1]}, {err = ARGV[1]}, {big_number = ARGV[1]}, {double = 0 / 0}}"),
        (
            b"txt",
            "return {{map = {a = {set = {b = 1}}}}, {verbatim_string = {format = ARGV[1], string = 'c'}}}",
        ),
        (b"", "local t = {} t[1] = t return {t, pcall(cjson.encode, t), cmsgpack.pack(t)}"),
        (b"", "error(setmetatable({err = 'a'}, {__index = error, __tostring = error}))"),
        (b"", "return coroutine.wrap(function(a) coroutine.yield(redis.call('get', a)) end)('a')"),
        (b"return ...", "return {loadstring(ARGV[1])(unpack({1, 2}, -1, 300))}"),
        (b"", "local t = {3, 1, 2} table.sort(t, function(a, b) collectgarbage() return a < b end) return t"),
        (b"", "local function f(n) return n > 0 and {f(n - 1)} or redis.call('get', n) end return f(90)"),
        (b"", "#!lua flags=no-writes\nwhile true do pcall(redis.call, 'ping') end"),
    ];
    seeds.iter().map(|(argument, text)| [&part(argument), text.as_bytes()].concat()).collect()
}

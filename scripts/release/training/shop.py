"""A synthetic shop workload. It uses the commands that the frameworks leave out, since code that never ran is optimised for size.

An action is a line of requests, separated by semicolons. `<name>` is drawn once for the action, from `draws`. Keys that begin with `all:`
are shared by all copies of the shop, so those collections grow large.
"""

import functools
import hashlib
import random
import re
from collections.abc import Callable, Iterator

from recording import COPY, Request

SCRIPTS = {
    "LIMIT": "local used = redis.call('INCR', KEYS[1]) if used == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end return {used, 'ok'}",
    "SWAP": "local old = redis.call('GET', KEYS[1]) redis.call('SET', KEYS[1], ARGV[1]) return old",
    "CHECKOUT": "local cart = redis.call('HGETALL', KEYS[1]) return {cjson.decode(cjson.encode(cart)), cmsgpack.pack(cart)}",
}

OPENING = "SCRIPT LOAD <LIMIT>; SCRIPT LOAD <SWAP>; XGROUP CREATE orders packers $ MKSTREAM; BF.RESERVE coupons 0.01 100"

# Actions and their frequencies.
ACTIONS = [
    # Caches
    (8000, "GET page:<page>"),
    (3000, "SET page:<page> <value>"),
    (1500, "GET session:<user>:4f9c2a7e51d8b3064f9c2a7e"),
    (600, "SET session:<user>:4f9c2a7e51d8b3064f9c2a7e <value> EX <seconds>"),
    (500, "SET quote:<id> <value>; GET quote:<id>"),
    (150, "SET picture:<few> <document>; GET picture:<few>; GET picture:<few2>"),
    (400, "DEL page:<page>"),
    (300, "EXISTS page:<page>"),
    (400, "EXPIRE page:<page> <seconds>"),
    (100, "TTL page:<page>; PTTL page:<page2>; PERSIST page:<page>; TYPE page:<page>"),
    (250, "MGET page:<page> page:<page2> page:<page3> page:<user> page:<few> stock:<user>"),
    (150, "MSET page:<page> <value> page:<page2> <word> page:<page3> <value> page:<user> <word> stock:<user> <number>"),
    (120, "SETEX token:<user> <seconds> <word>; GETEX token:<user2> EX 600; PSETEX flash:<id> <number> <word>; GET flash:<id>"),
    (120, "SET lock:<user> <word> NX PX 200; PEXPIRE lock:<user> 300 GT; UNLINK lock:<user2>"),
    (40, "SETNX code:<user> <id>; GETSET code:<user> <word>; SET code:<user> <id> XX GET KEEPTTL; GETDEL code:<user2>"),
    (80, "APPEND log:<few> <word>; STRLEN log:<few>; GETRANGE log:<few> 0 <number>; SETRANGE log:<few> <number> <word>"),
    (20, "MSETNX {<id>}a <word> {<id>}b <word2>; COPY {<id>}a {<id>}c; RENAME {<id>}b {<id>}d; DEL {<id>}a {<id>}c {<id>}d"),
    (20, "EXPIREAT page:<page> 4000000000; EXPIRETIME page:<page>; TOUCH page:<page>; DUMP page:<page>; MEMORY USAGE page:<page>"),
    # Counters, bitmaps, HyperLogLogs and Bloom filters
    (800, "INCR views:<page>"),
    (80, "INCRBY stock:<user> <number>; DECR stock:<user>; DECRBY stock:<user> 2; GET stock:<user>; INCRBYFLOAT sales:<few> <price>"),
    (250, "SETBIT {seen}<few> <id> 1; GETBIT {seen}<few2> <id>"),
    (40, "SETBIT flags:<user> <number> 0; BITCOUNT flags:<user>; BITFIELD flags:<user> INCRBY u8 8 1 GET u4 0; BITPOS flags:<user> 1"),
    (5, "BITOP OR {seen}any {seen}<few> {seen}<few2>; BITOP AND {seen}each {seen}<few> {seen}<few2>; BITCOUNT {seen}any"),
    (200, "PFADD {guests}<few> <member>; PFADD all:guests <member> <id>%%%%"),
    (5, "PFCOUNT {guests}<few>; PFCOUNT all:guests; PFCOUNT all:guests; PFMERGE {guests}week {guests}<few>"),
    (80, "BF.ADD coupons <id>; BF.EXISTS coupons <page>; BF.MADD all:mails <member> <id>; BF.MEXISTS all:mails <member> <page>"),
    # Hashes
    (400, "HSET cart:<user> item:<few> <number>; HGET cart:<user2> item:<few>"),
    (150, "HSET user:<user> name <word> city <word2> born <id> note <word>; HGETALL user:<user2>; HMGET user:<user> name born phone"),
    (80, "HINCRBY cart:<user> item:<few> 1; HEXISTS cart:<user> item:1; HDEL cart:<user2> item:<few>; HLEN cart:<user>"),
    (30, "HSETNX user:<user> about <value>; HINCRBYFLOAT user:<user> credit <price>; HKEYS cart:<user>; HVALS cart:<user>"),
    (600, "HSET all:products <member> <value>; HGET all:products <member2>"),
    (80, "HINCRBY all:sold <member> 1; HDEL all:products <member>; HMGET all:products <member> <member2>"),
    (15, "HSCAN all:products 0; HRANDFIELD all:products 3 WITHVALUES; HSTRLEN all:products <member>; HSCAN cart:<user> 0"),
    (50, "HSET devices:<few> <user> <word>; HEXPIRE devices:<few> <seconds> FIELDS 1 <user>; HTTL devices:<few> FIELDS 1 <user2>"),
    (40, "HSETEX all:offers PX <id> FIELDS 1 <member> <price>; HGETEX all:offers PX 50 FIELDS 1 <member2>"),
    (15, "HPERSIST devices:<few> FIELDS 1 <user>; HPEXPIRE devices:<few> 20 FIELDS 1 <user2>; HGETALL devices:<few>"),
    # Lists
    (150, "LPUSH recent:<user> <page>; LTRIM recent:<user> 0 9; LRANGE recent:<user2> 0 -1"),
    (400, "RPUSH all:mail <value>; LPUSH all:feed <word>"),
    (250, "LPOP all:mail; RPOP all:feed"),
    (60, "LRANGE all:feed 0 <number>; LLEN all:mail; LINDEX all:feed <number>"),
    (50, "RPUSH {jobs}new <id> <word>; LMOVE {jobs}new {jobs}busy LEFT RIGHT; LREM {jobs}busy 1 <id>; BLPOP {jobs}new 0.01"),
    (20, "RPUSH wishes:<few> <id> <word> 1; LINSERT wishes:<few> BEFORE <id> 7; LSET wishes:<few> 0 <id>; LPOS wishes:<few> <id>"),
    (20, "LPUSHX wishes:<few> <id>; RPOPLPUSH wishes:<few> wishes:<few>; LMPOP 1 wishes:<few> LEFT COUNT 2; SORT recent:<user>"),
    (60, "LPUSH all:parcels <value>"),
    # Sets
    (200, "SADD {tags}<few> tag:<number>; SADD likes:<user> <page>; SISMEMBER {tags}<few2> tag:<number>; SISMEMBER likes:<user> 1"),
    (500, "SADD all:online <member>; SISMEMBER all:online <member2>"),
    (100, "SPOP all:online; SREM all:online <member>; SADD all:buyers <id>%%%%; SCARD all:online"),
    (50, "SMEMBERS {tags}<few>; SMEMBERS likes:<user>; SREM {tags}<few> tag:<number>; SPOP likes:<user>; SRANDMEMBER all:online"),
    (15, "SINTER {tags}<few> {tags}<few2>; SUNION {tags}<few> {tags}1; SDIFF {tags}<few> {tags}2; SINTERCARD 2 {tags}<few> {tags}3"),
    (15, "SUNIONSTORE {tags}all {tags}<few> {tags}1; SMOVE {tags}all {tags}2 tag:1; SMISMEMBER all:online <member> 1; SSCAN all:online 0"),
    # Sorted sets and geospatial indexes
    (700, "ZADD all:ranking <id>%%%% <member>"),
    (200, "ZSCORE all:ranking <member>; ZINCRBY all:ranking <price> <member>; ZRANK all:ranking <member2>"),
    (70, "ZRANGE all:ranking 0 <number>; ZREVRANGE all:ranking 0 9 WITHSCORES; ZRANGEBYSCORE all:ranking <id>0000 +inf LIMIT 0 10"),
    (100, "ZPOPMIN all:ranking; ZREM all:ranking <member>; ZREVRANK all:ranking <member2>"),
    (250, "ZADD {prices}<few> <price> item:<number>; ZSCORE {prices}<few> item:<number2>"),
    (50, "ZRANGE {prices}<few> 0 -1 WITHSCORES; ZRANK {prices}<few> item:<number>; ZPOPMAX {prices}<few>; ZREM {prices}<few> item:1"),
    (60, "MULTI; ZREMRANGEBYSCORE calls:<few> 0 <id>; ZADD calls:<few> <id2> <id2>; ZCARD calls:<few>; EXPIRE calls:<few> 60; EXEC"),
    (20, "ZCOUNT all:ranking 0 (<id>0000; ZMSCORE all:ranking <member> 1; ZSCAN all:ranking 0; ZRANDMEMBER all:ranking"),
    (20, "ZADD all:names NX 0 <member>; ZRANGE all:names [<member> + BYLEX LIMIT 0 5; ZADD due GT CH <id> <word>; BZPOPMIN due 0.01"),
    (10, "ZUNIONSTORE {prices}all 2 {prices}<few> {prices}1; ZINTER 2 {prices}all {prices}2; ZREMRANGEBYRANK {prices}all 0 3"),
    (10, "ZRANGESTORE {prices}low {prices}<few> 0 5; ZDIFF 2 {prices}<few> {prices}low; ZMPOP 1 {prices}low MIN"),
    (120, "GEOADD all:stores 8.<id>%%%% 50.<id2> <member>"),
    (25, "GEOSEARCH all:stores FROMLONLAT 8.<id> 50.<id2> BYRADIUS 5 km ASC COUNT 5 WITHDIST; GEOPOS all:stores <member>"),
    (10, "GEOADD near 8.1 50.<id> a 8.<id> 50.1 b; GEODIST near a b; GEOHASH near a; GEOSEARCH near FROMMEMBER a BYBOX 9 9 km"),
    # Streams and messages
    (200, "XADD all:clicks * page <page> from <word>; XADD all:audit MAXLEN ~ 500 * what <value>"),
    (120, "XADD orders <serial>-0 user <user> sum <price>; XREADGROUP GROUP packers p<few> COUNT 5 STREAMS orders >; "
          "XACK orders packers <serial>-0"),
    (25, "XRANGE all:clicks - + COUNT 10; XREVRANGE orders + - COUNT 3; XREAD COUNT 5 STREAMS all:audit 0; XLEN orders"),
    (10, "XADD orders <serial>-0 gift 1; XREADGROUP GROUP packers p1 STREAMS orders >; XPENDING orders packers; "
         "XAUTOCLAIM orders packers p2 0 0 COUNT 2; XDEL orders <serial>-0; XTRIM orders MAXLEN 80"),
    (150, "PUBLISH news:<few> <value>"),
    (30, "SPUBLISH prices <word>"),
    # Transactions, scripts and administration
    (60, "WATCH stock:<user>; GET stock:<user>; MULTI; SET stock:<user> <number>; INCR stock:<user>; EXEC"),
    (150, "EVALSHA <LIMIT_SHA> 1 limit:<user> 500; EVALSHA <SWAP_SHA> 1 page:<page> <value>"),
    (40, "EVAL <CHECKOUT> 1 cart:<user>; EVAL <SWAP> 1 page:<page> <word>"),
    (200, "PING"),
    (15, "SCAN 0 MATCH *page* COUNT 50; SCAN 0; DBSIZE; TIME; ECHO <word>; DEL cart:<user>; UNLINK {tags}<few> {prices}<few>"),
]


def draws(chance: random.Random, serial: int) -> dict[str, Callable[[], object]]:
    def popular(among: int) -> int:
        return int(among * chance.random() ** 2.5)

    return {
        "page": lambda: popular(800),
        "user": lambda: popular(100),
        "few": lambda: popular(10),
        "member": lambda: f"m:{popular(1500)}:{COPY}",
        "id": lambda: chance.randrange(1, 100_000),
        "number": lambda: chance.randrange(1, 100),
        "price": lambda: chance.randrange(100, 5000) / 100,
        "seconds": lambda: chance.choice([1, 60, 600, 3600, 86400]),
        "serial": lambda: serial,
        "word": lambda: f"#{chance.choice([4, 10, 18, 30])}.{chance.randrange(4)}",
        "value": lambda: f"#{chance.choices([10, 24, 50, 90, 300, 1200], [2, 2, 12, 2, 2, 2])[0]}.{chance.randrange(2)}",
        "document": lambda: f"#{chance.choices([3000, 8000, 20_000, 100_000], [10, 10, 4, 1])[0]}.0",
    }


def fill(action: str, drawn: dict[str, Callable[[], object]]) -> list[Request]:
    @functools.cache
    def draw(name: str) -> str:
        if name.endswith("_SHA"):
            return hashlib.sha1(SCRIPTS[name.removesuffix("_SHA")].encode()).hexdigest()
        return SCRIPTS.get(name) or str(drawn[name.rstrip("23")]())

    return [[re.sub(r"<(\w+)>", lambda match: draw(match[1]), word) for word in request.split()] for request in action.split(";")]


def requests() -> Iterator[Request]:
    """Half of the actions come singly, as from visitors, and half in runs, as from batch jobs."""
    chance = random.Random(1)
    runs = []
    for count, action in ACTIONS:
        jobs = count // 2 // 40
        runs += [[action] * 40] * jobs + [[action]] * (count - 40 * jobs)
    chance.shuffle(runs)
    for serial, action in enumerate([OPENING, *(action for run in runs for action in run)]):
        yield from fill(action, draws(chance, serial))

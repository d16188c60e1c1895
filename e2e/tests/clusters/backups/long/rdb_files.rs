//! Imports RDB files that real servers wrote, and compares the cluster with those servers.

use std::collections::BTreeMap;
use std::path::PathBuf;

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::peer::servers::{Program, Server};
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use kv_e2e::store::Store;
use redis::{Connection, RedisResult, Value, cmd};
use serde_json::json;

use crate::backups::{fails, kill_backup};

const FILES: [&str; 3] = ["0.rdb", "1.rdb", "2.rdb"];
const DATABASES: [usize; 2] = [0, 3];

/// The replies that describe each key, by database and key.
type Data = BTreeMap<(usize, String), Vec<Value>>;

fn run<T: redis::FromRedisValue>(server: &mut Connection, line: &str) -> RedisResult<T> {
    redis::Cmd::new().arg(Vec::from_iter(line.split(' '))).query(server)
}

/// Starts the server that saves `FILES[index]`, and fills it with keys of all types.
fn source(program: PathBuf, store: &Store, index: usize) -> Result<Server> {
    let dir = store.objects();
    let settings = ["--dir", dir.to_str().unwrap(), "--dbfilename", FILES[index]];
    let server = Server::start_with(&Program::new(program)?.everywhere(), &settings)?;
    let client = &mut server.connect()?;
    let has_field_ttls = run::<Value>(client, "HPEXPIRETIME none FIELDS 1 a").is_ok();
    for (db, size) in DATABASES.into_iter().flat_map(|db| [2, 3, 20, 2000].map(|size| (db, size))) {
        let pairs = Vec::from_iter((0..size).map(|number| format!("{number} m{number:x<80}"))).join(" ");
        let (id, time) = (format!("{index}-{size}"), 4_000_000_000_000_u64 + size);
        let lines = format!(
            "SELECT {db};SET cart:{id}:count {size} PXAT {time};SETRANGE cart:{id}:text {size}00 end;\
             RPUSH list:{id} {pairs};SADD set:{id} {pairs};SADD numbers:{id} 1 2;ZADD zset:{id} {pairs};\
             HSET hash:{id} {pairs};HSET small:{id} 0 a 1 b;PEXPIREAT zset:{id} {time};\
             XADD log:{id} 1-1 {pairs};XADD log:{id} 2-1 a b;XADD log:{id} 3-1 c d;\
             XGROUP CREATE log:{id} workers 0;XREADGROUP GROUP workers first COUNT 2 STREAMS log:{id} >;\
             XCLAIM log:{id} workers second 0 2-1"
        );
        lines.split(';').try_for_each(|line| run::<()>(client, line))?;
        for name in ["hash", "small"].into_iter().filter(|_| has_field_ttls) {
            run::<()>(client, &format!("HPEXPIREAT {name}:{id} {time} FIELDS 1 1"))?;
        }
    }
    let library =
        format!("#!lua name=l{index}\nredis.register_function('f{index}', function() return {index} end)");
    cmd("FUNCTION").arg("LOAD").arg(library).exec(client)?;
    ["SET lock held", "SAVE"].into_iter().try_for_each(|line| run::<()>(client, line))?;
    Ok(server)
}

fn describe(server: &mut Connection, key: &str) -> RedisResult<Vec<Value>> {
    let kind: String = run(server, &format!("TYPE {key}"))?;
    let lines = match kind.as_str() {
        "string" => "GET $",
        "list" => "LRANGE $ 0 -1",
        "set" => "SORT $ ALPHA",
        "zset" => "ZRANGE $ 0 -1 WITHSCORES",
        "hash" => "HLEN $",
        _ => "XRANGE $ - +;XINFO GROUPS $;XPENDING $ workers",
    };
    let lines = lines.split(';').chain(["PEXPIRETIME $"]);
    let mut replies =
        lines.map(|line| run(server, &line.replace('$', key))).collect::<RedisResult<Vec<_>>>()?;
    if kind == "hash" {
        let fields: BTreeMap<String, String> = run(server, &format!("HGETALL {key}"))?;
        // Redis 7.0 has no field TTLs.
        let times = run(server, &format!("HPEXPIRETIME {key} FIELDS 2 0 1")).unwrap_or((-1_i64, -1_i64));
        replies.push(Value::SimpleString(format!("{times:?} {fields:?}")));
    }
    Ok(replies)
}

fn read(server: &mut Connection, data: &mut Data) -> Result<()> {
    for db in DATABASES {
        cmd("SELECT").arg(db).exec(server)?;
        for key in run::<Vec<String>>(server, "KEYS *")? {
            data.insert((db, key.clone()), describe(server, &key)?);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_rdb_files_are_imported_into_five_shards() -> Result<()> {
    let (store, size) = (Store::folder()?, Size { shards: 5, nodes: 1 });
    let programs =
        kv_testkit::peers::all().into_iter().map(|peer| peer.program).cycle().take(FILES.len()).enumerate();
    let servers =
        programs.map(|(index, program)| source(program, &store, index)).collect::<Result<Vec<_>>>()?;
    let manifest = |excluded: &[&str]| {
        let restore = store.spec(json!({"rdbFiles": FILES, "exclude": {"keys": excluded}}));
        let fields =
            json!({"restore": restore, "keyGroups": [{"prefix": "cart:"}], "config": {"maxmemory": "16mb"}});
        patient_manifest("imported", size.shards, 0, &fields)
    };
    let mut local = Local::up(&manifest(&[])).await?;
    let message = fails(&local, "Restored", "RdbFilesRejected").await?;
    assert!(message.contains("\"lock\" of database 3 is in 0.rdb and 1.rdb"), "{message}");

    // This key compresses well, so only its size in memory exceeds the limit.
    let first = &mut servers[0].connect()?;
    ["SETRANGE large 30000000 end", "SAVE"].into_iter().try_for_each(|line| run::<()>(first, line))?;
    local.apply(&manifest(&["lock"])).await?;
    fails(&local, "Restored", "NoRoomForData").await?;

    local.kill_operator().await?;
    kill_backup(&local).await;
    ["SET large replaced", "SAVE"].into_iter().try_for_each(|line| run::<()>(first, line))?;
    local.start_operator()?;
    local.wait("Restored", SETTLE_WITHIN, |view| view.holds("Restored")).await?;
    let view = settled(&local, size).await?;

    let (mut expected, mut imported) = (Data::new(), Data::new());
    servers.iter().try_for_each(|server| read(&mut server.connect()?, &mut expected))?;
    expected.remove(&(3, "lock".to_owned()));
    for shard in local.access().await?.routes(&[], SETTLE_WITHIN).await?.shards {
        let master = &mut redis::Client::open(format!("redis://{}", shard.master))?.get_connection()?;
        // A key on the wrong shard would be answered with MOVED.
        read(master, &mut imported)?;
        (0..FILES.len()).for_each(|index| assert_eq!(run(master, &format!("FCALL f{index} 0")), Ok(index)));
    }
    assert_eq!(Vec::from_iter(imported.keys()), Vec::from_iter(expected.keys()));
    expected.iter().for_each(|(key, replies)| assert_eq!(&imported[key], replies, "{key:?}"));
    let message = &view.condition("Restored").unwrap().message;
    assert!(message.contains(&format!("{} keys restored, 3 filtered out", expected.len())), "{message}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_library_that_does_not_load_stops_the_import_until_it_is_excluded() -> Result<()> {
    let store = Store::folder()?;
    for index in 0..2 {
        let server = source("redis-server".into(), &store, index)?;
        let library = format!("#!lua name=clash{index}\nredis.register_function('same', function() end)");
        cmd("FUNCTION").arg("LOAD").arg(library).exec(&mut server.connect()?)?;
        cmd("SAVE").exec(&mut server.connect()?)?;
    }
    let manifest = |functions: &[&str]| {
        let restore = json!({"rdbFiles": FILES[..2], "exclude": {"keys": ["lock"], "functions": functions}});
        patient_manifest("imported", 1, 0, &json!({"restore": store.spec(restore)}))
    };
    let mut local = Local::up(&manifest(&[])).await?;
    let message = fails(&local, "Restored", "LoadFails").await?;
    assert!(message.contains("clash1") && message.contains("spec.restore.exclude.functions"), "{message}");
    local.apply(&manifest(&["clash1"])).await?;
    local.wait("Restored", SETTLE_WITHIN, |view| view.holds("Restored")).await.map(drop)
}

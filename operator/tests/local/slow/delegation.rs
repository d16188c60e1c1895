//! KvUsers and KvOperations in a local cluster.

use redis::{RedisResult, cmd};

use crate::backup::{spec, store};
use crate::harness::{Cluster, PATIENT_PAIR, eventually, master, text};

fn object(kind: &str, name: &str, fields: &str) -> String {
    format!(
        "---\n{{apiVersion: kvcluster.io/v1alpha1, kind: {kind}, metadata: {{name: {name}}}, spec: {{cluster: shop, {fields}}}}}\n"
    )
}

/// Runs `apply` or `delete`. Returns the standard output, or the standard error if the command fails.
fn run(cluster: &Cluster, verb: &str, manifest: &str) -> Result<String, String> {
    let file = cluster.file().with_file_name("objects.yaml");
    std::fs::write(&file, manifest).unwrap();
    let output = cluster.run(&[verb, "-f", file.to_str().unwrap()]);
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

fn log_in(cluster: &Cluster, user: &str, password: &str) -> RedisResult<redis::Connection> {
    let mut connection = cluster.connect("shop-0-1");
    cmd("AUTH").arg(user).arg(password).query::<()>(&mut connection).map(|()| connection)
}

#[test]
fn a_user_survives_a_restart_of_the_operator_and_ends_with_its_object() {
    let mut cluster = Cluster::ready(PATIENT_PAIR);
    let login =
        "---\n{apiVersion: v1, kind: Secret, metadata: {name: app-login}, stringData: {password: one}}\n";
    let app = object("KvUser", "app", "rules: '+@all', passwordsFrom: [{secretRef: {name: app-login}}]");
    let web = object("KvUser", "web", "rules: '+ping'");

    let refusal =
        run(&cluster, "apply", &format!("{login}{app}{}", object("KvUser", "default", ""))).unwrap_err();
    assert!(refusal.contains("reserved") && !cluster.dir().join("secrets/app-login").exists(), "{refusal}");
    let refusal = run(&cluster, "apply", &object("KvUser", "bad", "rules: '+nonsense'")).unwrap_err();
    assert!(refusal.contains("the nodes reject spec.rules"), "{refusal}");
    run(&cluster, "apply", &format!("{login}{app}{web}")).unwrap();
    let generated = std::fs::read_to_string(cluster.dir().join("secrets/web-connection/password")).unwrap();
    let mut session = log_in(&cluster, "app", "one").unwrap();
    assert_eq!(
        cmd("ACL").arg("SETUSER").arg("web").query::<()>(&mut session).unwrap_err().code(),
        Some("NOPERM")
    );

    cluster.kill_up();
    cluster.up();
    cluster.wait_ready();
    run(&cluster, "apply", &object("KvUser", "late", "")).unwrap();
    cmd("PING").query::<()>(&mut session).unwrap();

    run(&cluster, "delete", &app).unwrap();
    eventually("the connection is closed", || cmd("PING").query::<()>(&mut session).err());
    assert!(
        log_in(&cluster, "app", "one").is_err() && !cluster.dir().join("secrets/app-connection").exists()
    );
    log_in(&cluster, "web", &generated).unwrap();
    assert!(cluster.run(&["down", "--purge"]).status.success());
    assert!(!cluster.dir().join("kvusers").exists());
}

#[test]
fn each_operation_runs_once() {
    let mut cluster = Cluster::new();
    cluster.write(&spec(
        1,
        1,
        &format!("storage: {{volume: {{size: 1Gi}}}}, backup: {{{}}}", store(&cluster)),
    ));
    cluster.up();
    let first = master(&cluster.wait_ready(), 0);
    let switchover = object("KvOperation", "once", "switchover: {shard: 0}");
    let result = run(&cluster, "apply", &switchover).unwrap();
    let second = master(&cluster.wait_ready(), 0);
    assert!(first != second && result.contains(&format!("{second} is the master")), "{result}");

    cluster.kill_up();
    cluster.up();
    cluster.wait_ready();
    assert_eq!(run(&cluster, "apply", &switchover).unwrap(), result);
    let changed = run(&cluster, "apply", &object("KvOperation", "once", "drill: {}")).unwrap_err();
    assert!(changed.contains("cannot be changed"), "{changed}");
    let pid = cluster.pid(&first);
    run(&cluster, "apply", &object("KvOperation", "restart", &format!("restart: {{node: {first}}}")))
        .unwrap();
    assert_ne!(cluster.pid(&first), pid);
    assert_eq!(master(&cluster.wait_ready(), 0), second);

    let result =
        run(&cluster, "apply", &object("KvOperation", "rebuild", &format!("rebuild: {{node: {second}}}")))
            .unwrap();
    assert!(result.contains("has been rebuilt"), "{result}");
    assert_eq!(master(&cluster.wait_ready(), 0), first);
    let result = run(&cluster, "apply", &object("KvOperation", "drill", "drill: {}")).unwrap();
    assert!(result.contains("passed"), "{result}");
}

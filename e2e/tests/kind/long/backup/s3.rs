//! An S3 server that outlives namespaces: SeaweedFS in a container alongside the kind nodes. It publishes no
//! ports.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::{Result, eventually};
use kv_e2e::scenario::SETTLE_WITHIN;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::long::chart::run;

/// The host name in the S3 server's certificate.
const HOST: &str = "s3.test";
const IMAGE: &str = concat!("kvcluster/e2e:", env!("CARGO_PKG_VERSION"));

/// Only the S3 API is reachable from outside the container.
const SERVER: &str = "server -dir=/tmp -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB=64 \
    -volume.max=99 -s3 -s3.ip.bind=0.0.0.0 -s3.port.iceberg=0 -s3.config=/files/s3.json -s3.cert.file=/files/tls.crt \
    -s3.key.file=/files/tls.key";

pub struct S3 {
    container: String,
    files: TempDir,
    password: String,
}

fn docker(arguments: &[&str]) -> Result<String> {
    Ok(run(Command::new("docker").args(arguments))?.trim().to_owned())
}

impl S3 {
    /// Starts the server, with the bucket `backups`.
    pub async fn start(kind: &Kind) -> Result<Self> {
        let install = concat!(env!("CARGO_MANIFEST_DIR"), "/stores/install");
        let program = run(Command::new(install).arg("seaweedfs"))?;
        let (files, password) = (TempDir::new()?, format!("{:032x}", fastrand::u128(..)));
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate =
            rcgen::CertificateParams::new([HOST.to_owned()]).unwrap().self_signed(&key).unwrap();
        let login = json!({"accessKey": "test", "secretKey": password});
        let users = json!({"identities": [{"name": "test", "credentials": [login], "actions": ["Read", "Write", "List"]}]});
        let contents = [
            ("tls.crt", certificate.pem()),
            ("tls.key", key.serialize_pem()),
            ("s3.json", users.to_string()),
            ("create", "s3.bucket.create -name backups\ns3.bucket.list\n".to_owned()),
            ("list", "fs.tree /buckets/backups\n".to_owned()),
        ];
        fs::set_permissions(files.path(), fs::Permissions::from_mode(0o755))?;
        for (name, text) in contents {
            fs::write(files.path().join(name), text)?;
        }
        let active = async || Ok(Ok(kind.active_operator().await?));
        let (_, machine) = eventually("an operator acts", SETTLE_WITHIN, active).await?;
        let network = docker(&["inspect", "--format={{.HostConfig.NetworkMode}}", &machine])?;
        let mounts =
            [format!("{}:/weed:ro", program.trim()), format!("{}:/files:ro", files.path().display())];
        let mut line =
            vec!["run", "--detach", "--network", &network, "--entrypoint=/weed", "--tmpfs=/tmp:mode=1777"];
        line.extend(mounts.iter().flat_map(|mount| ["--volume", mount.as_str()]));
        line.extend([IMAGE].into_iter().chain(SERVER.split(' ')));
        let server = Self { container: docker(&line)?, files, password };
        eventually("the bucket", SETTLE_WITHIN, async || {
            let said = server.shell("create")?;
            Ok(if said.contains("size:") { Ok(()) } else { Err(said) })
        })
        .await?;
        Ok(server)
    }

    pub fn container(&self) -> &str {
        &self.container
    }

    /// Runs a script file in the SeaweedFS shell.
    fn shell(&self, file: &str) -> Result<String> {
        let mut command = Command::new("docker");
        command.args(["exec", "-i", &self.container, "/weed", "shell", "-master=127.0.0.1:9333"]);
        let output = command.stdin(fs::File::open(self.files.path().join(file))?).output()?;
        Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }

    /// The names of all objects, as a tree.
    pub fn objects(&self) -> Result<String> {
        self.shell("list")
    }

    /// Creates the Secrets in a namespace. Returns the fields shared by `spec.backup` and `spec.restore`, and
    /// a `spec.podTemplate` that lets pods resolve the server.
    pub async fn introduce(&self, kind: &Kind) -> Result<(Value, Value)> {
        let secrets = [
            ("s3", json!({"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": self.password})),
            ("s3-ca", json!({"ca.crt": fs::read_to_string(self.files.path().join("tls.crt"))?})),
            ("backup-key", json!({"key": format!("key-{}", self.password)})),
        ];
        for (name, values) in secrets {
            let secret =
                serde_json::from_value(json!({"metadata": {"name": name}, "stringData": values})).unwrap();
            kind.api::<Secret>().create(&PostParams::default(), &secret).await?;
        }
        let store = json!({
            "url": "s3://backups/kv",
            "endpoint": format!("https://{HOST}:8333"),
            "caSecretRef": {"name": "s3-ca"},
            "credentials": {"secretRef": {"name": "s3"}},
        });
        let format =
            "--format={{range .NetworkSettings.Networks}}{{or .GlobalIPv6Address .IPAddress}}{{end}}";
        let alias = json!({"ip": docker(&["inspect", format, &self.container])?, "hostnames": [HOST]});
        let fields = json!({"store": store, "encryption": {"secretRef": {"name": "backup-key"}}});
        Ok((fields, json!({"spec": {"hostAliases": [alias]}})))
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        if let Err(error) = docker(&["rm", "--force", &self.container]) {
            eprintln!("{error}");
        }
    }
}

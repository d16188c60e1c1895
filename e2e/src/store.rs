//! Object stores for backup tests: a directory, or a real server that listens only on loopback and has
//! telemetry disabled.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use kv_testkit::{Child, free_port, skip_outside_ci};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::{Error, POLL, Programs, Result};
use crate::scenario::SETTLE_WITHIN;

/// The S3 access key ID and Azure account name.
pub const USER: &str = "test";
/// The secret key, in Base64 as Azure requires.
pub const SECRET: &str = "b25seSBmb3IgdGVzdHMh";

const BUCKET: &str = "backups";
const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/stores");

/// The exit status of `stores/install` on a machine that cannot install a store.
const NO_INSTALLER: i32 = 3;

/// An object store. Its process and files are removed on drop.
pub struct Store {
    server: Option<Child>,
    folder: TempDir,
    url: String,
    /// The server's URL, or that of a proxy in front of it.
    pub endpoint: Option<String>,
    /// The entries of the credentials Secret.
    pub credentials: Vec<(&'static str, &'static str)>,
    /// The encryption key.
    pub key: Option<&'static str>,
}

impl Store {
    /// Creates a store in a local directory.
    ///
    /// # Errors
    /// If the directory cannot be created.
    pub fn folder() -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("kv-store-").tempdir()?;
        let objects = folder.path().join(BUCKET);
        std::fs::create_dir(&objects)?;
        let url = format!("file://{}", objects.display());
        Ok(Self { server: None, folder, url, endpoint: None, credentials: Vec::new(), key: None })
    }

    fn s3(port: u16) -> Result<Self> {
        Ok(Self {
            url: format!("s3://{BUCKET}/prefix"),
            endpoint: Some(format!("http://127.0.0.1:{port}")),
            credentials: vec![("AWS_ACCESS_KEY_ID", USER), ("AWS_SECRET_ACCESS_KEY", SECRET)],
            ..Self::folder()?
        })
    }

    /// Starts SeaweedFS, an S3-compatible server. Returns `None` if it cannot be installed.
    ///
    /// # Errors If the server does not start.
    pub fn seaweedfs() -> Result<Option<Self>> {
        let Some(mut command) = install("seaweedfs")? else { return Ok(None) };
        let ports @ [.., port, _] = [(); 8].map(|()| free_port());
        let mut store = Self::s3(port)?;
        let credentials = json!([{"accessKey": USER, "secretKey": SECRET}]);
        let users = json!({"identities": [{"name": USER, "credentials": credentials, "actions": ["Admin"]}]});
        std::fs::write(store.folder.path().join("users.json"), users.to_string())?;
        command.args(["server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]);
        command.args(["-master.peers=none", "-master.volumeSizeLimitMB=2048", "-volume.max=100"]);
        command.args(["-s3", "-s3.config=users.json", "-s3.port.iceberg=0", "-s3.domainName=localhost"]);
        command.args(["-filer.localSocket=filer.socket", "-s3.localSocket=s3.socket"]);
        let parts = ["master", "volume", "filer", "s3"];
        let flags = parts.iter().flat_map(|part| [format!("-{part}.port"), format!("-{part}.port.grpc")]);
        command.args(flags.zip(ports).map(|(flag, port)| format!("{flag}={port}")));
        let mut create = store.curl("");
        store.serve(&mut command, create.args(["-X", "PUT"]))?;
        // The first upload blocks until the server has created its volumes.
        output(store.curl("/first").args(["-T", "users.json"]))?;
        Ok(Some(store))
    }

    /// Starts `rclone serve s3`, which ignores conditional request headers. Returns `None` if it cannot be
    /// installed.
    ///
    /// # Errors If the server does not start.
    pub fn rclone() -> Result<Option<Self>> {
        let Some(mut command) = install("rclone")? else { return Ok(None) };
        let port = free_port();
        let mut store = Self::s3(port)?;
        command.args(["serve", "s3", ".", "--config=", "--cache-dir=cache"]);
        command.arg(format!("--addr=127.0.0.1:{port}")).arg(format!("--auth-key={USER},{SECRET}"));
        let mut list = store.curl("");
        store.serve(&mut command, &mut list)?;
        Ok(Some(store))
    }

    /// Starts Azurite, an Azure Blob Storage emulator. Returns `None` if it cannot be installed.
    ///
    /// # Errors If the server does not start.
    pub fn azurite() -> Result<Option<Self>> {
        let Some(mut command) = install("azurite")? else { return Ok(None) };
        let port = free_port();
        let endpoint = format!("http://127.0.0.1:{port}/{USER}");
        let mut create = Command::new("node");
        create.arg(format!("{SCRIPTS}/container.js")).args([endpoint.as_str(), USER, SECRET, BUCKET]);
        let mut store = Self {
            url: format!("az://{BUCKET}/prefix"),
            endpoint: Some(endpoint),
            credentials: vec![("AZURE_STORAGE_ACCOUNT", USER), ("AZURE_STORAGE_KEY", SECRET)],
            ..Self::folder()?
        };
        command.args([
            "--disableTelemetry",
            "--silent",
            "--blobHost",
            "127.0.0.1",
            "--blobPort",
            &port.to_string(),
        ]);
        store.serve(command.env("AZURITE_ACCOUNTS", format!("{USER}:{SECRET}")), &mut create)?;
        Ok(Some(store))
    }

    /// Starts the server, and retries `request` until the request succeeds.
    fn serve(&mut self, command: &mut Command, request: &mut Command) -> Result<()> {
        let (path, began) = (self.folder.path().join("log"), Instant::now());
        let log = File::create(&path)?;
        command.current_dir(self.folder.path()).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let server = self.server.insert(Child::spawn(command)?);
        while let Err(error) = output(request) {
            if server.try_wait()?.is_some() || began.elapsed() > SETTLE_WITHIN {
                let output = format!("{error}; server log: {}", std::fs::read_to_string(&path)?);
                return Err(Error::Command { command: format!("{command:?}"), output });
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Builds a signed curl request for a path in the S3 bucket.
    #[must_use]
    pub fn curl(&self, path: &str) -> Command {
        let mut command = Command::new("curl");
        command.args(["-q", "-fsS", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3"]);
        command.args(["--user", &format!("{USER}:{SECRET}"), "-H", "x-amz-content-sha256:UNSIGNED-PAYLOAD"]);
        command.arg(format!("{}/{BUCKET}{path}", self.endpoint.as_deref().unwrap_or_default()));
        command.current_dir(self.folder.path());
        command
    }

    /// The server's PID.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.server.as_ref().map(|server| server.id())
    }

    /// The path to the objects of a [directory store](Store::folder).
    #[must_use]
    pub fn objects(&self) -> PathBuf {
        self.folder.path().join(BUCKET)
    }

    /// The required Secrets, as (`kv-backup` flag, name, entries).
    fn secrets(&self) -> impl Iterator<Item = (&str, &str, Vec<(&str, &str)>)> {
        let key = self.key.iter().map(|key| ("key", *key)).collect();
        let all = [("--credentials-dir", "store", self.credentials.clone()), ("--keys-dir", "key", key)];
        all.into_iter().filter(|(.., entries)| !entries.is_empty())
    }

    /// Builds `spec.backup` or `spec.restore` by adding the store's settings to `fields`. Uses workload
    /// identity if a server has no credentials.
    #[must_use]
    pub fn spec(&self, mut fields: Value) -> Value {
        let credentials = match self.credentials.is_empty() {
            true => json!({"workloadIdentity": {}}),
            false => json!({"secretRef": {"name": "store"}}),
        };
        let store = match &self.endpoint {
            Some(endpoint) => json!({"url": self.url, "endpoint": endpoint, "credentials": credentials}),
            None => json!({"url": self.url}),
        };
        if let Some(fields) = fields.as_object_mut() {
            fields.insert("store".into(), store);
            fields.extend(self.key.map(|_| ("encryption".into(), json!({"secretRef": {"name": "key"}}))));
        }
        fields
    }

    /// Builds a manifest list that contains `cluster` and the Secrets that [`Store::spec`] refers to.
    #[must_use]
    pub fn with_secrets(&self, cluster: Value) -> Value {
        let secrets = self.secrets().map(|(_, name, entries)| {
            let entries: Value = entries.into_iter().collect();
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": entries})
        });
        json!({"apiVersion": "v1", "kind": "List", "items": secrets.chain([cluster]).collect::<Value>()})
    }

    /// Runs `kv-backup` against this store and returns its output.
    ///
    /// # Errors
    /// If the command fails.
    pub fn kv_backup(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(Programs::find()?.path("kv-backup"));
        command.args(arguments).args(["--url", &self.url]);
        command.args(self.endpoint.iter().flat_map(|endpoint| ["--endpoint", endpoint.as_str()]));
        let secrets = tempfile::tempdir()?;
        for (flag, name, entries) in self.secrets() {
            let folder = secrets.path().join(name);
            std::fs::create_dir(&folder)?;
            entries.iter().try_for_each(|(name, text)| std::fs::write(folder.join(name), text))?;
            command.arg(flag).arg(folder);
        }
        output(&mut command)
    }
}

/// Installs a store's server and returns its command. Returns `None` if it cannot be installed on this host,
/// except in CI, where that is an error.
fn install(name: &str) -> Result<Option<Command>> {
    let said = Command::new(format!("{SCRIPTS}/install")).arg(name).stderr(Stdio::inherit()).output()?;
    match said.status.code() {
        Some(0) => Ok(Some(Command::new(Path::new(String::from_utf8_lossy(&said.stdout).trim_end())))),
        Some(NO_INSTALLER) => {
            skip_outside_ci(&format!("{name} is not installed; e2e/stores/install says what that needs"));
            Ok(None)
        }
        _ => Err(Error::Unexpected(format!("e2e/stores/install {name}: {}", said.status))),
    }
}

/// Runs a command and returns its standard output.
///
/// # Errors
/// If the command fails.
pub fn output(command: &mut Command) -> Result<String> {
    let said = command.stdin(Stdio::null()).output()?;
    if said.status.success() {
        return Ok(String::from_utf8_lossy(&said.stdout).into_owned());
    }
    let command = command.get_program().display().to_string();
    Err(Error::Command { command, output: String::from_utf8_lossy(&said.stderr).into_owned() })
}

//! Faults injected through docker, which can reach a Kubernetes node even during a network partition. See
//! e2e/kind/README.md.

use k8s_openapi::api::core::v1::Pod;
use tokio::process::Command;

use crate::cluster::local::output;
use crate::cluster::{Error, Result};
use crate::sandbox::network;

pub(super) async fn docker(arguments: &[&str]) -> Result<String> {
    let mut command = Command::new("docker");
    command.args(arguments);
    output(command).await
}

/// A pod's container, as its Kubernetes node sees it.
pub struct Container {
    node: String,
    id: String,
}

impl Container {
    /// The pod's first container.
    ///
    /// # Errors If the pod has no container yet.
    pub fn of(pod: &Pod) -> Result<Self> {
        Self::nth(pod, 0)
    }

    fn nth(pod: &Pod, index: usize) -> Result<Self> {
        let no = |what: &str| {
            let name = pod.metadata.name.as_deref().unwrap_or_default();
            Error::Unexpected(format!("pod {name} has no {what}"))
        };
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone()).ok_or_else(|| no("node"))?;
        let statuses = pod.status.as_ref().and_then(|status| status.container_statuses.as_ref());
        let id = statuses
            .and_then(|statuses| statuses.get(index)?.container_id.clone())
            .ok_or_else(|| no("container"))?;
        Ok(Self { node, id: id.rsplit('/').next().unwrap_or_default().to_owned() })
    }

    /// Builds a command that runs in the container, with standard input and output forwarded. Does not use
    /// the API server.
    pub fn command(&self, line: &[&str]) -> Command {
        let mut docker = Command::new("docker");
        docker.args(["exec", "-i", &self.node, "ctr", "-n", "k8s.io", "tasks", "exec", "--exec-id"]);
        docker.arg(format!("kv-e2e-{:016x}", fastrand::u64(..))).arg(&self.id).args(line);
        docker
    }
}

/// The process of a pod's container, as its Kubernetes node sees it.
pub struct Process {
    node: String,
    pid: String,
}

impl Process {
    /// The process of the pod's first container.
    ///
    /// # Errors
    /// If the container is not running.
    pub async fn of(pod: &Pod) -> Result<Self> {
        Self::nth(pod, 0).await
    }

    /// The process of a container, by its position in the pod's status.
    ///
    /// # Errors
    /// If the container is not running.
    pub async fn nth(pod: &Pod, index: usize) -> Result<Self> {
        let Container { node, id } = Container::nth(pod, index)?;
        let tasks = docker(&["exec", &node, "ctr", "-n", "k8s.io", "tasks", "list"]).await?;
        let pid = tasks.lines().find_map(|task| task.strip_prefix(&id)?.split_whitespace().next());
        let pid = pid.unwrap_or_default().to_owned();
        match pid.parse::<u32>() {
            Ok(2..) => Ok(Self { node, pid }),
            _ => Err(Error::Unexpected(format!("container {id} has no valid process ID: {pid:?}"))),
        }
    }

    /// Whether the process is still running.
    ///
    /// # Errors
    /// If docker fails.
    pub async fn runs(&self) -> Result<bool> {
        let script = format!("if [ -e /proc/{} ]; then echo yes; else echo no; fi", self.pid);
        Ok(docker(&["exec", &self.node, "sh", "-c", &script]).await?.trim() == "yes")
    }

    /// Runs a shell script in the process's `/proc` directory, and returns its output.
    ///
    /// # Errors
    /// If the process has exited, or the script fails.
    pub async fn inspect(&self, script: &str) -> Result<String> {
        docker(&["exec", &self.node, "sh", "-ec", &format!("cd /proc/{}; {script}", self.pid)]).await
    }

    /// Runs a host command, such as `mkdir`, on a path inside the container.
    ///
    /// # Errors
    /// If the command fails.
    pub async fn on_file(&self, program: &str, path: &str) -> Result<()> {
        docker(&["exec", &self.node, program, &format!("/proc/{}/root{path}", self.pid)]).await.map(drop)
    }

    /// Truncates all files under a directory in the container.
    ///
    /// # Errors
    /// If the directory does not exist.
    pub async fn empty_files(&self, folder: &str) -> Result<()> {
        let folder = format!("/proc/{}/root{folder}", self.pid);
        docker(&[
            "exec", &self.node, "find", &folder, "-type", "f", "-exec", "truncate", "--size=0", "{}", "+",
        ])
        .await
        .map(drop)
    }

    /// Sends an HTTP GET request to this port and path inside the pod, and returns the response.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn page(&self, port: u16, path: &str) -> Result<String> {
        let get = format!(
            "exec 3<>/dev/tcp/127.0.0.1/{port}; printf 'GET {path} HTTP/1.0\\r\\n\\r\\n' >&3; cat <&3"
        );
        docker(&["exec", &self.node, "nsenter", "--net", "--target", &self.pid, "bash", "-ec", &get]).await
    }

    /// Returns a command prefix that runs a binary of the host with the pod's network and DNS settings.
    ///
    /// # Errors
    /// If docker fails.
    pub async fn network_wrapper(&self) -> Result<Vec<String>> {
        let node = docker(&["inspect", "--format={{.State.Pid}}", &self.node]).await?;
        let process = format!("/proc/{}/root/proc/{}", node.trim(), self.pid);
        // A file of another mount namespace cannot be bind-mounted, so this uses a copy.
        let script = format!(
            "copy=$(mktemp); cat {process}/root/etc/resolv.conf >$copy; mount --bind $copy /etc/resolv.conf; rm $copy; \
             exec nsenter --net={process}/ns/net \"$@\""
        );
        Ok(["unshare", "--mount", "sh", "-ec", &script, "sh"].map(str::to_owned).into())
    }

    /// Sends the named signal to the process.
    ///
    /// # Errors
    /// If the process has exited.
    pub async fn signal(&self, name: &str) -> Result<()> {
        docker(&["exec", &self.node, "kill", &format!("-{name}"), &self.pid]).await.map(drop)
    }
}

/// A guard that partitions a Kubernetes node and its pods from the network until healed or dropped.
pub struct CutOff {
    node: Option<String>,
}

fn rules(action: &str) -> String {
    format!(
        "iptables -t mangle {action} PREROUTING -i eth0 -j DROP; iptables -t mangle {action} POSTROUTING -o eth0 -j DROP"
    )
}

impl CutOff {
    /// Partitions a Kubernetes node.
    ///
    /// # Errors
    /// If docker or iptables fails.
    pub async fn begin(node: &str) -> Result<Self> {
        docker(&["exec", node, "sh", "-ec", &rules("-I")]).await?;
        Ok(Self { node: Some(node.to_owned()) })
    }

    /// Heals the partition.
    ///
    /// # Errors
    /// If docker or iptables fails.
    pub async fn heal(mut self) -> Result<()> {
        let Some(node) = self.node.take() else { return Ok(()) };
        docker(&["exec", &node, "sh", "-ec", &rules("-D")]).await.map(drop)
    }
}

impl Drop for CutOff {
    fn drop(&mut self) {
        if let Some(node) = self.node.take() {
            // Best-effort cleanup after a failed test, since the next test needs the Kubernetes node.
            let _tried =
                std::process::Command::new("docker").args(["exec", &node, "sh", "-c", &rules("-D")]).status();
        }
    }
}

/// A guard that keeps a Kubernetes node cordoned until ended or dropped.
pub struct Cordoned {
    node: Option<String>,
}

impl Cordoned {
    /// Cordons a Kubernetes node.
    ///
    /// # Errors
    /// If kubectl fails.
    pub async fn begin(node: &str) -> Result<Self> {
        kubectl(&["cordon", node]).await?;
        Ok(Self { node: Some(node.to_owned()) })
    }

    /// Evicts a KvCluster's node and proxy pods with `kubectl drain`, and waits until they are gone.
    ///
    /// # Errors
    /// If the drain does not finish within two minutes.
    pub async fn drain(&self, cluster: &str) -> Result<()> {
        let pods =
            format!("--pod-selector=app.kubernetes.io/name=kvcluster,app.kubernetes.io/instance={cluster}");
        let node = self.node.as_deref().unwrap_or_default();
        kubectl(&["drain", node, &pods, "--delete-emptydir-data", "--timeout=120s"]).await.map(drop)
    }

    /// Uncordons the Kubernetes node.
    ///
    /// # Errors
    /// If kubectl fails.
    pub async fn end(mut self) -> Result<()> {
        let Some(node) = self.node.take() else { return Ok(()) };
        kubectl(&["uncordon", &node]).await.map(drop)
    }
}

impl Drop for Cordoned {
    fn drop(&mut self) {
        if let Some(node) = self.node.take() {
            // Best-effort cleanup after a failed test, since the next test needs the Kubernetes node.
            let _tried = std::process::Command::new("kubectl").args(["uncordon", &node]).status();
        }
    }
}

async fn kubectl(arguments: &[&str]) -> Result<String> {
    let mut command = Command::new("kubectl");
    command.args(arguments);
    output(command).await
}

/// A fault injected through docker, and reverted on drop.
pub struct Fault {
    /// The docker arguments that revert the fault.
    end: Vec<String>,
}

impl Fault {
    /// Freezes a Kubernetes node with all its processes.
    ///
    /// # Errors
    /// If docker fails.
    pub async fn frozen_machine(node: &str) -> Result<Self> {
        docker(&["pause", node]).await?;
        Ok(Self { end: ["unpause", node].map(str::to_owned).into() })
    }

    /// Powers a Kubernetes node off. It boots again with its volumes.
    ///
    /// # Errors
    /// If docker fails.
    pub async fn powered_off(node: &str) -> Result<Self> {
        docker(&["kill", node]).await?;
        Ok(Self { end: ["start", node].map(str::to_owned).into() })
    }

    /// Stops a Kubernetes node's kubelet. Its pods keep running.
    ///
    /// # Errors
    /// If docker fails.
    pub async fn stopped_kubelet(node: &str) -> Result<Self> {
        docker(&["exec", node, "systemctl", "stop", "kubelet"]).await?;
        Ok(Self { end: ["exec", node, "systemctl", "start", "kubelet"].map(str::to_owned).into() })
    }

    /// Partitions a pod from all other pods. Kubelet probes still reach it.
    ///
    /// # Errors
    /// If the pod has no address, or docker or iptables fails.
    pub async fn cut_off_pod(pod: &Pod) -> Result<Self> {
        let ip = address(pod)?;
        Self::drop_packets(pod, &[format!("-s {ip}"), format!("-d {ip}")]).await
    }

    /// Keeps one pod from reaching another.
    ///
    /// # Errors
    /// If a pod has no address, or docker or iptables fails.
    pub async fn cut_path(from: &Pod, to: &Pod) -> Result<Self> {
        Self::drop_packets(from, &[format!("-s {} -d {}", address(from)?, address(to)?)]).await
    }

    /// Blocks new connections to a pod's client port. Established connections keep working.
    ///
    /// # Errors
    /// If the pod has no address, or docker or iptables fails.
    pub async fn no_new_connections(pod: &Pod) -> Result<Self> {
        Self::drop_packets(pod, &[format!("-d {} -p tcp --dport 6379 --syn", address(pod)?)]).await
    }

    /// Drops this percentage of the packets between a pod and all other pods.
    ///
    /// # Errors
    /// If the pod has no address, or docker or iptables fails.
    pub async fn packet_loss(pod: &Pod, percent: u8) -> Result<Self> {
        let (ip, random) = (address(pod)?, network::random(percent));
        Self::drop_packets(pod, &[format!("-s {ip} {random}"), format!("-d {ip} {random}")]).await
    }

    /// Drops packets that match any of these iptables filters on the pod's Kubernetes node.
    async fn drop_packets(pod: &Pod, filters: &[String]) -> Result<Self> {
        let Container { node, .. } = Container::of(pod)?;
        let rules = |action: &str| {
            let rules = filters.iter().map(|filter| format!("iptables -w {action} FORWARD {filter} -j DROP"));
            rules.collect::<Vec<_>>().join("; ")
        };
        docker(&["exec", &node, "sh", "-ec", &rules("-I")]).await?;
        Ok(Self { end: ["exec", &node, "sh", "-c", &rules("-D")].map(str::to_owned).into() })
    }
}

fn address(pod: &Pod) -> Result<&str> {
    let ip = pod.status.as_ref().and_then(|status| status.pod_ip.as_deref());
    ip.ok_or_else(|| Error::Unexpected("the pod has no address".into()))
}

impl Drop for Fault {
    fn drop(&mut self) {
        // A failure here shows up in the test, because the cluster will not recover.
        let _tried = std::process::Command::new("docker").args(&self.end).output();
    }
}

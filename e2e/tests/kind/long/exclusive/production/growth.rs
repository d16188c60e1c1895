//! Detects processes whose memory, file descriptors or files keep growing.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kv_e2e::cluster::Result;
use kv_e2e::cluster::kind::faults::Process;

/// Each resource, the shell command that measures it in `/proc/PID`, and the growth that is always tolerated.
const RESOURCES: [(&str, &str, u64); 5] = [
    ("memory (KiB)", "awk '/^RssAnon/ {print $2}' status", 8 << 10),
    ("threads", "ls task | wc -l", 4),
    ("descriptors", "ls fd | wc -l", 4),
    ("files", "find $VOLUMES -type f | wc -l", 8),
    ("disk (KiB)", "du -skc $VOLUMES | awk 'END {print $1}'", 64 << 10),
];

/// The fewest samples that show a trend.
pub const MIN_SAMPLES: usize = 6;

/// The samples of each process, by its name and container ID.
#[derive(Default)]
pub struct History(BTreeMap<(String, String), Vec<Vec<u64>>>);

impl History {
    /// Records and prints the resource usage of every container.
    pub async fn sample(&mut self, pods: &[Pod]) -> Result<()> {
        println!("  {:?}", RESOURCES.map(|(name, ..)| name));
        let commands = RESOURCES.map(|(_, command, _)| command).join("; ");
        for pod in pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none()) {
            let statuses = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
            for (index, status) in statuses.enumerate() {
                let writable =
                    status.volume_mounts.iter().flatten().filter(|one| one.read_only != Some(true));
                let volumes: Vec<_> = writable.map(|mount| format!("root{}", mount.mount_path)).collect();
                let script = format!("VOLUMES='/dev/null {}'; {commands}", volumes.join(" "));
                let output = Process::nth(pod, index).await?.inspect(&script).await?;
                let sample: Vec<u64> = output.lines().map(|line| line.parse().unwrap()).collect();
                let name = format!("{}/{}/{}", pod.namespace().unwrap(), pod.name_any(), status.name);
                println!("  {sample:?} {name}");
                self.0.entry((name, status.container_id.clone().unwrap())).or_default().push(sample);
            }
        }
        Ok(())
    }

    pub fn assert_no_growth(&self) {
        let long_lived: Vec<_> = self.0.iter().filter(|(_, samples)| samples.len() >= MIN_SAMPLES).collect();
        for component in ["-operator-", "/shop-0-", "/shop-proxy-", "/shop-backup-"] {
            let is_covered = long_lived.iter().any(|((name, _), _)| name.contains(component));
            assert!(
                is_covered,
                "no {component} process ran for {MIN_SAMPLES} cycles, so growth is unchecked"
            );
        }
        let mut leaks = Vec::new();
        for ((process, _), samples) in long_lived {
            for (index, (resource, _, tolerance)) in RESOURCES.into_iter().enumerate() {
                let values: Vec<_> = samples.iter().map(|sample| sample[index]).collect();
                if grows(&values, tolerance) {
                    leaks.push(format!("{process}: {resource} {values:?}"));
                }
            }
        }
        assert!(leaks.is_empty(), "{leaks:#?}");
    }
}

/// Whether the whole last third of the values is clearly above the whole first third.
fn grows(values: &[u64], tolerance: u64) -> bool {
    let third = values.len() / 3;
    let early = values[..third].iter().max().unwrap();
    values[values.len() - third..].iter().all(|late| *late > early + early / 10 + tolerance)
}

#[test]
fn a_steady_rise_is_growth_but_a_warm_up_or_a_sawtooth_is_not() {
    assert!(grows(&[20, 23, 26, 29, 32, 35], 4));
    assert!(!grows(&[10, 40, 41, 42, 41, 42], 4));
    assert!(!grows(&[20, 40, 60, 20, 40, 60], 4));
}

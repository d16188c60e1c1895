//! Local clusters as active-active sites.

mod faults;
mod load;
mod long;

use kv_e2e::cluster::Programs;
use kv_e2e::cluster::containers::Containers;

use self::load::Load;
use super::*;

const ALL_NAMES: [&str; 3] = ["eu", "us", "ap"];
const AP: usize = 2;

/// Active-active sites. `eu` is their primary.
struct Mesh {
    sites: Vec<Site>,
    /// The simulated network links between sites, indexed as `lines[reader][source]`.
    lines: Vec<Vec<Arc<Line>>>,
    /// The binaries that the sites start with, unless they are the current ones.
    programs: Option<Programs>,
    /// The memory limits of all processes, if any.
    containers: Option<Arc<Containers>>,
}

fn peer(name: &str, line: &Arc<Line>) -> Value {
    json!({"name": name, "address": line.address(), "secretRef": {"name": "peer"}})
}

fn active_cluster(name: &str, size: Size, peers: &[Value], rest: &Value) -> Value {
    let mut rest = rest.clone();
    rest["sites"] = json!({"self": name, "mode": "ActiveActive", "primary": "eu", "peers": peers});
    patient_manifest(name, size.shards, size.nodes - 1, &rest)
}

impl Mesh {
    fn without_sites() -> Self {
        let lines = |_| ALL_NAMES.map(|_| Line::new(Duration::from_millis(2))).to_vec();
        Self { lines: ALL_NAMES.map(lines).to_vec(), sites: Vec::new(), programs: None, containers: None }
    }

    /// Starts sites with the extra spec fields in `rest`, and waits until all report that they are in sync.
    async fn of(sizes: &[Size], rest: &Value) -> Result<Self> {
        Self::without_sites().with(sizes, rest).await
    }

    async fn with(mut self, sizes: &[Size], rest: &Value) -> Result<Self> {
        for size in sizes {
            self.start(*size, sizes.len(), rest).await?;
        }
        self.in_sync().await?;
        Ok(self)
    }

    /// A site's peers in a mesh of `count` sites.
    fn peers(&self, own: usize, count: usize) -> Vec<Value> {
        let others = (0..count).filter(|other| *other != own);
        others.map(|other| peer(ALL_NAMES[other], &self.lines[own][other])).collect()
    }

    /// Starts the next site in a mesh of `count` sites.
    async fn start(&mut self, size: Size, count: usize, rest: &Value) -> Result<()> {
        let own = self.sites.len();
        let cluster = active_cluster(ALL_NAMES[own], size, &self.peers(own, count), rest);
        let local = match (self.sites.first(), &self.containers) {
            (Some(first), _) => first.local.beside(&with_secret(&cluster))?,
            (None, Some(containers)) => Local::up_in(&with_secret(&cluster), containers).await?,
            (None, None) => {
                Local::up_from(&with_secret(&cluster), self.programs.clone().map_or_else(Programs::find, Ok)?)
                    .await?
            }
        };
        let site = Site::new(local, cluster, size, self.lines[own][own].clone()).await?;
        let port = site.local.processes().await?[0].port;
        self.lines.iter().for_each(|lines| lines[own].lead_to(port));
        self.sites.push(site);
        Ok(())
    }

    /// Cuts each link for which `is_cut(reader, source)` is true, and restores the others.
    fn cut(&self, mut is_cut: impl FnMut(usize, usize) -> bool) {
        for (reader, lines) in self.lines.iter().enumerate() {
            lines.iter().enumerate().for_each(|(source, line)| line.cut(is_cut(reader, source)));
        }
    }

    fn heal(&self) {
        self.cut(|_, _| false);
    }

    async fn in_sync(&self) -> Result<()> {
        for site in &self.sites {
            site.says("InSync", "is active").await?;
        }
        Ok(())
    }

    /// Waits until a command has this reply at all sites.
    async fn all_say<T: FromRedisValue + PartialEq>(&self, words: &[&str], wanted: T) {
        for site in &self.sites {
            let says = async || site.query::<T>(0, words).await.is_ok_and(|found| found == wanted);
            until(&format!("the reply to {words:?}"), says).await;
        }
    }
}

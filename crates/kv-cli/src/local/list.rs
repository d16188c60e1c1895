//! `kv-operator local list`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use kv_local::admit;
use kv_local::layout::Layout;
use kv_local::process::Record;

use super::Failure;
use crate::print;
use crate::show::columns;

/// Prints the clusters with nodes running on this host, including other users' clusters. Fails if the output
/// cannot be written.
pub(crate) fn list() -> Result<ExitCode, Failure> {
    let clusters = running();
    if clusters.is_empty() {
        print("no clusters are running on this host")?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut rows = vec![["NAME", "NODES", "PORT", "FOLDER"].map(str::to_owned).to_vec()];
    for (folder, nodes) in clusters {
        let layout = Layout::new(&folder);
        // The directory may have been deleted, or may belong to another user.
        let name = admit::load_cluster(&layout).ok().flatten().and_then(|(cluster, _)| cluster.metadata.name);
        let port = layout.load_settings().ok().flatten().map(|settings| settings.base_port.to_string());
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        rows.push(vec![or_dash(name), nodes.to_string(), or_dash(port), folder.display().to_string()]);
    }
    print(&columns(&rows).join("\n"))?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the number of running nodes for each cluster directory.
pub(super) fn running() -> BTreeMap<PathBuf, usize> {
    let mut clusters: BTreeMap<PathBuf, usize> = BTreeMap::new();
    for record in Record::nodes() {
        if let Some(folder) = record.dir().as_deref().and_then(folder_of) {
            *clusters.entry(folder.to_owned()).or_default() += 1;
        }
    }
    clusters
}

/// Returns the cluster directory that contains a node's data directory.
fn folder_of(data: &Path) -> Option<&Path> {
    data.ancestors().nth(3).filter(|folder| data.starts_with(folder.join("nodes")))
}

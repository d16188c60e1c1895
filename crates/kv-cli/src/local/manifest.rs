//! `kv-operator local get` and `edit`.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use clap::ValueEnum;
use kv_api::KvCluster;
use kv_engine::quote::quoted_path;
use kv_local::admit::OURS;
use kv_local::layout::Layout;

use super::{Failure, change, desired, stored_cluster};
use crate::show::Format;

/// The output format of `get`.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Syntax {
    Yaml,
    Json,
}

/// Removes the metadata that the operator manages. Applying an old copy of it could repeat a finished operation.
fn editable(mut cluster: KvCluster) -> KvCluster {
    let meta = &mut cluster.metadata;
    (meta.uid, meta.generation, meta.creation_timestamp) = (None, None, None);
    meta.annotations.iter_mut().for_each(|all| all.retain(|name, _| !name.starts_with(OURS)));
    meta.annotations.take_if(|all| all.is_empty());
    cluster
}

pub(super) fn get(layout: &Layout, syntax: Syntax) -> Result<ExitCode, Failure> {
    let format = match syntax {
        Syntax::Yaml => Format::Yaml,
        Syntax::Json => Format::Json,
    };
    format.print(&serde_json::to_value(editable(stored_cluster(layout)?))?)?;
    Ok(ExitCode::SUCCESS)
}

/// Applies the manifest that the user saves. If it is rejected, nothing changes and the edited file is kept.
pub(super) fn edit(layout: &Layout) -> Result<ExitCode, Failure> {
    let cluster = stored_cluster(layout)?;
    let generation = cluster.metadata.generation;
    let original = serde_saphyr::to_string(&editable(cluster))?;
    let file = layout.dir().join(format!("edit-{}.yaml", std::process::id()));
    create_private(&file, &original).map_err(|error| format!("cannot write {}: {error}", file.display()))?;
    let outcome = run_editor(&file)
        .and_then(|()| change(layout, false, || desired::admit_file(layout, &file, generation)));
    match outcome {
        Err(error) if std::fs::read(&file).is_ok_and(|edited| edited != original.as_bytes()) => {
            let (file, dir) = (quoted_path(&file), quoted_path(layout.dir()));
            let remedy = format!("kv-operator local apply --dir {dir} -f {file}");
            Err(format!(
                "{error}\nNothing was applied. Your changes are saved: correct them, and run `{remedy}`"
            )
            .into())
        }
        outcome => {
            // A leftover copy is harmless.
            let _ = std::fs::remove_file(&file);
            outcome
        }
    }
}

/// Creates a file that only its owner can read, because the user may add Secrets to it.
fn create_private(file: &Path, text: &str) -> std::io::Result<()> {
    File::options().write(true).create_new(true).mode(0o600).open(file)?.write_all(text.as_bytes())
}

fn run_editor(file: &Path) -> Result<(), Failure> {
    let variable = |name| std::env::var(name).ok().filter(|editor| !editor.trim().is_empty());
    let editor =
        ["KUBE_EDITOR", "VISUAL", "EDITOR"].into_iter().find_map(variable).unwrap_or_else(|| "vi".to_owned());
    // The variable may include arguments, as in `code --wait`.
    let status = Command::new("sh").arg("-c").arg(format!("{editor} \"$1\"")).arg("sh").arg(file).status();
    match status.map_err(|error| format!("cannot start a shell for the editor: {error}"))? {
        status if status.success() => Ok(()),
        status => {
            Err(format!("the editor `{editor}` failed ({status}); set KUBE_EDITOR to use another one").into())
        }
    }
}

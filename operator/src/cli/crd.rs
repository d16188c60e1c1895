//! `kv-operator crd`.

use std::process::ExitCode;

use clap::{Parser, ValueEnum};

use super::Failure;
use crate::crd;

/// Print the CustomResourceDefinition as YAML.
#[derive(Debug, Parser)]
pub struct Args {
    /// Whose definition.
    #[arg(value_enum, default_value = "kvclusters", conflicts_with = "reference")]
    resource: Resource,
    /// Print it as a template of the Helm chart.
    #[arg(long)]
    template: bool,
    /// Print a page of all fields in Markdown instead.
    #[arg(long, conflicts_with = "template")]
    reference: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Resource {
    Kvclusters,
    Kvbackups,
}

/// Runs the subcommand.
///
/// # Errors
/// If the definition cannot be written as YAML.
pub async fn run(args: Args) -> Result<ExitCode, Failure> {
    let definition = match args.resource {
        Resource::Kvclusters => crd::definition(),
        Resource::Kvbackups => crd::backup_definition(),
    };
    let text = match args {
        Args { reference: true, .. } => crd::reference(&definition),
        Args { template: true, .. } => crd::template_of(definition)?,
        Args { .. } => crd::yaml_of(&definition)?,
    };
    super::print(text.trim_end())?;
    Ok(ExitCode::SUCCESS)
}

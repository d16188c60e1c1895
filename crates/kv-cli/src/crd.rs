//! `kv-operator crd`.

use std::process::ExitCode;

use clap::{Parser, ValueEnum};

use super::Failure;

/// Print the CustomResourceDefinition as YAML.
#[derive(Debug, Parser)]
pub struct Args {
    /// Resource whose definition is printed.
    #[arg(value_enum, default_value = "kvclusters", conflicts_with = "reference")]
    resource: Resource,
    /// Print the definition as a Helm chart template.
    #[arg(long)]
    template: bool,
    /// Print a Markdown reference of all fields instead.
    #[arg(long, conflicts_with = "template")]
    reference: bool,
    /// Print a Markdown reference of all conditions and events instead.
    #[arg(long, hide = true, exclusive = true)]
    status_reference: bool,
    /// Print a Markdown reference of the fields of KvUsers and KvOperations instead.
    #[arg(long, hide = true, exclusive = true)]
    delegation_reference: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Resource {
    Kvclusters,
    Kvbackups,
    Kvusers,
    Kvoperations,
}

/// Runs the subcommand.
///
/// # Errors
/// Fails if the definition cannot be serialized as YAML.
pub async fn run(args: Args) -> Result<ExitCode, Failure> {
    let definition = match args.resource {
        Resource::Kvclusters => kv_api::definition(),
        Resource::Kvbackups => kv_api::backup_definition(),
        Resource::Kvusers => kv_api::user_definition(),
        Resource::Kvoperations => kv_api::operation_definition(),
    };
    let text = match args {
        Args { status_reference: true, .. } => kv_api::status_reference::render(),
        Args { reference: true, .. } => kv_api::reference(&definition),
        Args { delegation_reference: true, .. } => kv_api::delegation_reference(),
        Args { template: true, resource: Resource::Kvusers | Resource::Kvoperations, .. } => {
            kv_api::strict_template_of(definition)?
        }
        Args { template: true, .. } => kv_api::template_of(definition)?,
        Args { .. } => kv_api::yaml_of(&definition)?,
    };
    super::print(text.trim_end())?;
    Ok(ExitCode::SUCCESS)
}

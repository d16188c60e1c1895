//! The filter for the operator's own log.

use tracing_subscriber::EnvFilter;

/// The crates that the target `kv_operator` stands for.
const CRATES: [&str; 6] = ["kv_api", "kv_cli", "kv_engine", "kv_kubernetes", "kv_local", "kv_operator"];

/// Returns the directives in `RUST_LOG`, if it is set, for an [`EnvFilter`].
pub(crate) fn from_env() -> Option<String> {
    std::env::var(EnvFilter::DEFAULT_ENV).ok().as_deref().map(expand)
}

fn expand(directives: &str) -> String {
    let expanded = directives.split(',').map(|directive| match directive.strip_prefix("kv_operator") {
        Some(rest) if !rest.starts_with(':') => CRATES.map(|name| format!("{name}{rest}")).join(","),
        _ => directive.to_owned(),
    });
    expanded.collect::<Vec<_>>().join(",")
}

#[test]
fn a_level_for_the_operator_applies_to_all_of_its_crates() {
    let expanded = expand("warn,kv_operator=debug,kube=info");
    assert!(expanded.starts_with("warn,kv_api=debug,") && expanded.ends_with(",kv_operator=debug,kube=info"));
    assert!(expanded.contains(",kv_engine=debug,"));
}

//! What the user has agreed to leave out of a migration, and the module names by which it is specified.

use serde::{Deserialize, Serialize};

/// `spec.source.exclude` or `spec.restore.exclude`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Exclude {
    /// Glob-style key patterns.
    pub keys: Vec<String>,
    /// Modules whose unsupported data is left out, as [`module_of`] names them or by one of their types.
    pub modules: Vec<String>,
    /// Names of function libraries, or `*` for all.
    pub functions: Vec<String>,
}

impl Exclude {
    #[must_use]
    pub fn has_module(&self, module: &str) -> bool {
        self.modules.iter().any(|name| module_of(name).eq_ignore_ascii_case(module))
    }

    #[must_use]
    pub fn has_library(&self, library: &str) -> bool {
        self.functions.iter().any(|name| name == "*" || name == library)
    }
}

/// The module that defines a type, as `MODULE LIST` names it. Any other type stands for itself.
#[must_use]
pub fn module_of(type_name: &str) -> &str {
    match type_name {
        "ft_index0" | "ft_invidx" | "trietype0" | "scdtype00" | "Vk-Search" => "search",
        "TSDB-TYPE" => "timeseries",
        "MBbloom--" | "MBbloomCF" | "CMSk-TYPE" | "TopK-TYPE" | "TDIS-TYPE" => "bf",
        "graphdata" | "graphmeta" => "graph",
        "ReJSON-RL" => "ReJSON",
        other => other,
    }
}

/// The module of an unsupported command, if it is a well-known one. `command` must be in lowercase.
#[must_use]
pub fn module_of_command(command: &str) -> Option<&'static str> {
    match command.split_once('.').map_or(command, |(prefix, _)| prefix) {
        "ft" | "_ft" => Some("search"),
        "ts" => Some("timeseries"),
        "cf" | "cms" | "topk" | "tdigest" => Some("bf"),
        "graph" => Some("graph"),
        "vadd" | "vrem" | "vsetattr" => Some("vectorset"),
        "arset" | "armset" | "ardel" | "ardelrange" | "arinsert" | "arring" | "arseek" => Some("array"),
        _ => None,
    }
}

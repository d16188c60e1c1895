//! The page's static assets, embedded in the binary.

macro_rules! files {
    ($($name:literal),+ $(,)?) => {
        &[$(($name, include_str!(concat!("../../dashboard/", $name)))),+]
    };
}

/// The main page, which requires the token. The other files do not, because they contain no cluster data.
pub(super) const PAGE: &str = "index.html";

const FILES: &[(&str, &str)] = files![
    "actions.js",
    "api.js",
    "chart.js",
    "dom.js",
    "format.js",
    "health.js",
    "icon.svg",
    "index.html",
    "main.js",
    "samples.js",
    "store.js",
    "style.css",
    "views.css",
    "widgets.js",
    "views/backups.js",
    "views/clients.js",
    "views/cluster.js",
    "views/clusters.js",
    "views/failovers.js",
    "views/keys.js",
    "views/load.js",
    "views/lookup.js",
    "views/overview.js",
    "views/plan.js",
    "views/proxies.js",
    "views/slots.js",
    "views/slow.js",
    "views/topology.js",
];

/// Returns a file's media type and contents.
pub(super) fn get(name: &str) -> Option<(&'static str, &'static str)> {
    let (_, text) = FILES.iter().find(|(known, _)| *known == name)?;
    let kind = match name.rsplit_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "svg" => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Some((kind, text))
}

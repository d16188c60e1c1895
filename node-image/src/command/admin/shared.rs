//! Cluster-wide directives, set by `CONFIG SET` through a proxy. Each node persists them in a file, and the
//! operator propagates them (`KV CONFIG SHARED`). A value is discarded permanently once the operator sets the
//! same directive.

use kv_types::directive::{self, SetBy, SharedDirectives};

use super::config::{PROTECTED, is_live, set_directives};
use crate::persist::directives as file;
use crate::server::Server;
use crate::{notice, warning};

/// Records directives that a client set on this node, for propagation to the other nodes.
pub(super) fn share(server: &mut Server, pairs: &[(&str, &str)]) {
    for (name, text) in pairs {
        if let Some(name) = shareable(server, name) {
            server.shared_directives.set(name, text, server.clock.unix_ms);
        }
    }
    store(server);
    // Clearing the digest prompts the operator to fetch the directives.
    server.config_digest.clear();
}

/// Merges the newer entries of `directives` and applies them.
pub(crate) fn merge(server: &mut Server, directives: SharedDirectives) {
    let before = server.shared_directives.clone();
    let newer = server.shared_directives.merge(directives);
    apply(server, &newer);
    server.given.keys().for_each(|name| server.shared_directives.unset(name));
    for (name, _) in before.iter() {
        if server.shared_directives.get(name).is_none() {
            undo(server, name);
        }
    }
    if server.shared_directives != before {
        store(server);
    }
}

/// Discards the shared values of directives that the operator sets.
pub(crate) fn end_given(server: &mut Server) {
    merge(server, SharedDirectives::default());
}

/// Restores a directive's startup value, either now or when the operator stops setting the directive.
fn undo(server: &mut Server, name: &str) {
    let Some(first) = server.first_directives.get(name).cloned() else { return };
    match server.given.get_mut(name) {
        Some(earlier) => *earlier = first,
        None => set(server, name, &first.to_string()),
    }
}

/// Applies the persisted directives when a managed node starts.
pub(crate) fn restore(server: &mut Server) {
    match file::read(&server.config.dir()) {
        Ok(directives) => {
            let names: Vec<_> = directives.iter().map(|(name, _)| name).collect();
            if !names.is_empty() {
                notice!(
                    "These directives were set with CONFIG SET through a proxy, and apply until \
                     spec.config overrides them: {}",
                    names.join(", ")
                );
            }
            apply(server, &directives);
            server.shared_directives = directives;
        }
        Err(error) => {
            warning!("Cannot load the directives set by clients: {error}. The operator will resend them")
        }
    }
}

/// Returns the directive's canonical name if clients can currently set it cluster-wide.
fn shareable(server: &Server, name: &str) -> Option<&'static str> {
    let directive = directive::lookup(name)?;
    let is_free = directive.set_by == SetBy::User && !server.given.contains_key(directive.name);
    (is_free && is_live(server, directive) && !PROTECTED.contains(&directive.name)).then_some(directive.name)
}

/// Sets each directive separately, so that one rejected by this release does not block the others.
fn apply(server: &mut Server, directives: &SharedDirectives) {
    directives.iter().for_each(|(name, text)| set(server, name, text));
}

fn set(server: &mut Server, name: &str, text: &str) {
    if shareable(server, name).is_some()
        && let Err(error) = set_directives(server, [(name, text)].into_iter())
    {
        warning!(
            "Cannot apply the cluster-wide change to directive {name}, so it keeps its old value: {error}"
        );
    }
}

fn store(server: &Server) {
    if let Err(error) = file::write(&server.config.dir(), &server.shared_directives) {
        warning!(
            "Cannot save the directives set by clients: {error}. The operator will resend them after a \
             restart"
        );
    }
}

//! `CONFIG SET` through a proxy: the directives hold for the whole cluster. Each node keeps them in a file, and the operator exchanges
//! them (`KV CONFIG SHARED`). A value ends for good when the operator gives that directive.

use kv_core::directive::{self, SetBy, SharedDirectives};

use super::config::{PROTECTED, is_live, set_directives};
use crate::persist::directives as file;
use crate::server::Server;
use crate::{notice, warning};

/// Notes for the other nodes that a client has set these directives here.
pub(super) fn share(server: &mut Server, pairs: &[(&str, &str)]) {
    for (name, text) in pairs {
        if let Some(name) = shareable(server, name) {
            server.shared_directives.set(name, text, server.clock.unix_ms);
        }
    }
    store(server);
    // Without the digest, the operator comes for the directives.
    server.config_digest.clear();
}

/// Takes over what is newer in a table, and applies it.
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

/// Ends the values of the directives that the operator gives.
pub(crate) fn end_given(server: &mut Server) {
    merge(server, SharedDirectives::default());
}

/// Gives a directive its value from the node's start back: now, or when the operator ceases to give it.
fn undo(server: &mut Server, name: &str) {
    let Some(first) = server.first_directives.get(name).cloned() else { return };
    match server.given.get_mut(name) {
        Some(earlier) => *earlier = first,
        None => set(server, name, &first.to_string()),
    }
}

/// Applies the directives of the file, at the start of a managed node.
pub(crate) fn restore(server: &mut Server) {
    match file::read(&server.config.dir()) {
        Ok(directives) => {
            let names: Vec<_> = directives.iter().map(|(name, _)| name).collect();
            if !names.is_empty() {
                notice!(
                    "These directives are from CONFIG SET through a proxy, and hold until spec.config names them: {}",
                    names.join(", ")
                );
            }
            apply(server, &directives);
            server.shared_directives = directives;
        }
        Err(error) => warning!(
            "Cannot read the directives that clients have set: {error}. The operator sends them again"
        ),
    }
}

/// The name of a directive that a client can set for all nodes now.
fn shareable(server: &Server, name: &str) -> Option<&'static str> {
    let directive = directive::lookup(name)?;
    let is_free = directive.set_by == SetBy::User && !server.given.contains_key(directive.name);
    (is_free && is_live(server, directive) && !PROTECTED.contains(&directive.name)).then_some(directive.name)
}

/// Sets each directive by itself, so that one which this release refuses holds up no other.
fn apply(server: &mut Server, directives: &SharedDirectives) {
    directives.iter().for_each(|(name, text)| set(server, name, text));
}

fn set(server: &mut Server, name: &str, text: &str) {
    if shareable(server, name).is_some()
        && let Err(error) = set_directives(server, [(name, text)].into_iter())
    {
        warning!("The directive {name} stays as it was, though it has changed for the cluster: {error}");
    }
}

fn store(server: &Server) {
    if let Err(error) = file::write(&server.config.dir(), &server.shared_directives) {
        warning!(
            "Cannot write the directives that clients have set: {error}. After a restart, the operator sends them again"
        );
    }
}

//! The list of all server commands. It is used only at startup, so that modules that read the command table
//! do not depend on the handlers.

use kv_data::command::row::Row;

use super::{
    Handler, acl, admin, cluster, connection, control, debug, fault, functions, migrate, observe, pubsub,
    replication, scripts, sites, table, transactions,
};
use crate::sentinel;
use crate::server::ServerHandler;

/// The server commands, by group.
const ON_SERVER: &[&[Row<ServerHandler>]] = &[
    migrate::COMMANDS,
    connection::COMMANDS,
    admin::COMMANDS,
    acl::COMMANDS,
    observe::COMMANDS,
    debug::COMMANDS,
    replication::COMMANDS,
    sites::COMMANDS,
    cluster::COMMANDS,
    control::COMMANDS,
    fault::COMMANDS,
    transactions::COMMANDS,
    functions::COMMANDS,
    scripts::COMMANDS,
    pubsub::COMMANDS,
];

/// All server commands, including those specific to `sentinel-port`.
fn on_server() -> impl Iterator<Item = &'static Row<ServerHandler>> {
    ON_SERVER.iter().copied().flatten().chain(sentinel::ROWS)
}

/// Registers the server commands. Until then, the tables contain only data commands. Call this first in
/// `main`, because even the configuration can refer to commands.
pub fn complete_tables() {
    let place = |(place, command): (usize, &Row<ServerHandler>)| command.run_by(Handler::Server(place));
    let mut node: Vec<_> = on_server().enumerate().map(place).collect();
    let sentinel = node.split_off(node.len() - sentinel::ROWS.len());
    table::complete(table::OnServer { node, sentinel });
}

/// The server command handlers, indexed by [`Handler::Server`].
pub(crate) fn handlers() -> Vec<ServerHandler> {
    on_server().map(|command| command.spec.handler).collect()
}

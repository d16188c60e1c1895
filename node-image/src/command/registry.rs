//! The list of all commands on the server. Only the start of the node uses it, so the readers of the command table do
//! not depend on the handlers.

use kv_data::command::row::Row;

use super::{
    Handler, acl, admin, cluster, connection, control, debug, fault, functions, migrate, observe, pubsub,
    replication, scripts, sites, table, transactions,
};
use crate::sentinel;
use crate::server::ServerHandler;

/// The commands on the server, by groups.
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

/// The commands on the server, also those that only `sentinel-port` has.
fn on_server() -> impl Iterator<Item = &'static Row<ServerHandler>> {
    ON_SERVER.iter().copied().flatten().chain(sentinel::ROWS)
}

/// Adds the commands on the server to the tables, which have only commands on data until then. A program calls this first
/// of all: even its configuration can name commands.
pub fn complete_tables() {
    let place = |(place, command): (usize, &Row<ServerHandler>)| command.run_by(Handler::Server(place));
    let mut node: Vec<_> = on_server().enumerate().map(place).collect();
    let sentinel = node.split_off(node.len() - sentinel::ROWS.len());
    table::complete(table::OnServer { node, sentinel });
}

/// The functions of the commands on the server, in the order of [`Handler::Server`].
pub(crate) fn handlers() -> Vec<ServerHandler> {
    on_server().map(|command| command.spec.handler).collect()
}

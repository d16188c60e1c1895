//! Read access to the new cluster, which nodes grant the control user until the cutover.

use kv_archive::Address;
use kv_protocol::backup::orders::is_migration;
use kv_protocol::control::{NodeReport, USER};
use kv_source::{Access, Connection};
use kv_tls::Mode;
use kv_types::id::NodeId;
use kv_types::slot::SlotSet;

use crate::Context;
use crate::error::{Error, Result};

/// Connects to the master of a shard.
pub(crate) fn connect(context: &Context, shard: u16) -> Result<Connection> {
    connect_to(context, context.nodes.config(shard)?.master)
}

pub(crate) fn report(context: &Context, id: NodeId) -> Result<NodeReport> {
    let mut node = connect_to(context, id)?;
    let reply = node.call(&[b"KV", b"REPORT"])?;
    serde_json::from_slice(reply.value().bytes()).map_err(|_| node.unexpected().into())
}

fn connect_to(context: &Context, id: NodeId) -> Result<Connection> {
    let node = context.nodes.map().and_then(|map| map.addresses.get(&id).cloned()).unwrap_or_default();
    let bundle = kv_client::bundle(&context.settings)?.filter(|bundle| bundle.mode >= Mode::Prefer);
    let access = Access {
        username: Some(USER.to_owned()),
        password: Some(kv_client::control_password(&context.settings)?),
        tls: bundle
            .map(|bundle| bundle.client())
            .transpose()
            .map_err(|error| Error::NotReady(error.to_string()))?,
    };
    let host = if node.ip.is_empty() { node.hostname } else { node.ip };
    Ok(Connection::open(&Address { host, port: node.port }, &access)?)
}

/// The shards that replicate from this process, and their slots. Empty until every slot either is in such a shard or has
/// been cut over.
pub(crate) fn routed_shards(context: &Context) -> Vec<(u16, SlotSet)> {
    let Some(map) = context.nodes.map() else { return Vec::new() };
    let known = || map.shards.iter().filter(|config| config.source.as_ref().is_none_or(is_migration));
    let is_whole = known().fold(SlotSet::all(), |rest, config| rest.without(&config.slots)).is_empty();
    let routed = known().filter(|config| is_whole && config.source.is_some());
    routed.map(|config| (config.shard, config.slots.clone())).collect()
}

//! The task that talks to one proxy: it sends each new map at once, and asks for the proxy's state in between.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kv_core::id::ClusterUid;
use kv_core::shard::NodeAddress;
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use crate::crd::PROXY_USER;
use crate::engine::client::{ClientError, NodeClient, Request};
use crate::engine::dialer::Dialer;
use crate::provider::SightedProxy;

/// The time between two questions to a proxy that serves all slots.
const PERIOD: Duration = Duration::from_secs(1);

/// The time between two questions to any other proxy.
const SOON: Duration = Duration::from_millis(250);

/// The most characters of a proxy's reason that the status shows.
const LONGEST_REASON: usize = 300;

/// What all proxies are to know.
#[derive(Debug)]
pub(super) struct News {
    /// The digest of the map.
    pub digest: String,
    /// The map as JSON.
    pub map: Arc<[u8]>,
    /// The zone of each node that has one, by name.
    pub zones: BTreeMap<String, String>,
}

/// What a proxy says of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Info {
    /// Why it is not ready; `None` if it is.
    pub not_ready: Option<String>,
    /// For how many slots it reaches no master that takes writes. It is ready while it reaches any.
    pub slots_down: u64,
    /// Its connections, apart from the one that asks.
    pub clients: u64,
    /// The digest of its file of certificates; `None` without TLS.
    pub tls_digest: Option<String>,
    /// Whether this process ever got a map from an operator.
    has_map: bool,
}

impl Info {
    /// Reads the answer to `PROXY INFO`.
    pub fn read(text: &str) -> Self {
        let field = |name| kv_wire::info_field(text, name).map(str::trim).filter(|value| !value.is_empty());
        let count = |name| field(name).and_then(|count| count.parse::<u64>().ok()).unwrap_or_default();
        let reason = || field("not_ready_reason").unwrap_or("it gives no reason");
        Self {
            not_ready: (field("ready") != Some("1")).then(|| reason().chars().take(LONGEST_REASON).collect()),
            slots_down: count("slots_down"),
            clients: count("connected_clients").saturating_sub(1),
            tls_digest: field("tls_digest").map(str::to_owned),
            has_map: field("maps_pushed") != Some("0"),
        }
    }
}

/// The last answer of a proxy, or why there was none.
pub(super) type Heard = Result<Info, ClientError>;

/// The task of one proxy. It ends when this is dropped.
pub(super) struct Attendant {
    proxy: SightedProxy,
    heard: watch::Receiver<Option<Heard>>,
    task: AbortHandle,
}

impl Attendant {
    /// Starts the task. It notifies `wake` when the proxy's readiness, its slots or its TLS change.
    pub fn start(
        proxy: &SightedProxy,
        client: NodeClient,
        news: watch::Receiver<Option<Arc<News>>>,
        wake: Arc<Notify>,
    ) -> Self {
        let (tell, heard) = watch::channel(None);
        let task = tokio::spawn(attend(client, proxy.zone.clone(), news, tell, wake)).abort_handle();
        Self { proxy: proxy.clone(), heard, task }
    }

    /// Whether this is still the same process at the same place.
    pub fn is_for(&self, proxy: &SightedProxy) -> bool {
        let own = &self.proxy;
        (&own.incarnation, &own.address, &own.zone) == (&proxy.incarnation, &proxy.address, &proxy.zone)
    }

    /// The last answer; `None` before the first.
    pub fn heard(&self) -> Option<Heard> {
        self.heard.borrow().clone()
    }
}

impl Drop for Attendant {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A client of a proxy; `None` while it has no address.
pub(super) fn client(proxy: &SightedProxy, passwords: Vec<String>, dialer: &Dialer) -> Option<NodeClient> {
    let (ip, port) = proxy.address.clone()?;
    let address = NodeAddress { ip, hostname: String::new(), port, bus_port: 0, external: None };
    let client = NodeClient::new(ClusterUid(String::new()), proxy.name.clone(), address, passwords);
    Some(client.logging_in_as(PROXY_USER).dialing(dialer.clone()))
}

/// Asks a proxy for its state.
pub(super) async fn ask(client: &NodeClient) -> Heard {
    Ok(Info::read(&String::from_utf8_lossy(&client.send(&Request::ProxyInfo).await?)))
}

async fn attend(
    client: NodeClient,
    zone: Option<String>,
    mut news: watch::Receiver<Option<Arc<News>>>,
    heard: watch::Sender<Option<Heard>>,
    wake: Arc<Notify>,
) {
    let mut is_due = true;
    loop {
        let newest = if is_due { news.borrow_and_update().clone() } else { None };
        let now = exchange(&client, zone.as_deref(), newest.as_deref()).await;
        // A proxy may have restarted before its provider shows that.
        is_due = !now.as_ref().is_ok_and(|info| info.has_map);
        let is_well = now.as_ref().is_ok_and(|info| info.not_ready.is_none() && info.slots_down == 0);
        let pause = if is_well { PERIOD } else { SOON };
        let gist =
            |heard: &Heard| heard.clone().map(|info| (info.not_ready, info.slots_down, info.tls_digest));
        let is_news = heard.borrow().as_ref().map(gist) != Some(gist(&now));
        heard.send_replace(Some(now));
        if is_news {
            wake.notify_one();
        }
        match timeout(pause, news.changed()).await {
            Ok(Ok(())) => is_due = true,
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}

async fn exchange(client: &NodeClient, zone: Option<&str>, news: Option<&News>) -> Heard {
    if let Some(news) = news {
        let zones = zone.map(|zone| json!({ "zone": zone, "zones": news.zones }).to_string());
        client.send(&Request::ProxyMap { map: Arc::clone(&news.map), zones }).await?;
    }
    ask(client).await
}

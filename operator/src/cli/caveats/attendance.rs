//! Whether an operator acts, by its Lease.

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::fmt::rfc2822::DateTimeParser;
use kube::api::GetParams;
use kube::client::Body;
use kube::core::Request;
use kube::{Client, Resource};

use crate::cli::Failure;

/// Why the API server refuses to show a Lease. An operator that is uninstalled takes that right with it.
const FORBIDDEN: &str =
    "the chart's value leaseReaders names no group of yours, or the operator was uninstalled";

/// What a Lease says of the operators that compete for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::cli) enum Attendance {
    /// One of them holds it.
    Present,
    /// Nobody has renewed it since then. `now` is the time of the API server.
    Absent { since: Timestamp, now: Timestamp },
    /// It does not exist.
    Gone,
    /// It cannot be read, for this reason.
    Unknown(String),
}

impl Attendance {
    /// Reads the Lease `NAMESPACE/NAME`.
    pub async fn of(client: &Client, lease: &str) -> Self {
        let unreadable = |error| Self::Unknown(format!("its Lease {lease} cannot be read: {error}"));
        Self::read(client, lease).await.unwrap_or_else(unreadable)
    }

    async fn read(client: &Client, lease: &str) -> Result<Self, Failure> {
        // Whoever may change the KvCluster chooses the text, which becomes a part of the path.
        let is_name = |name: &str| {
            name.starts_with(|first: char| first.is_ascii_alphanumeric())
                && name.chars().all(|char| char.is_ascii_alphanumeric() || "-.".contains(char))
        };
        let parts = lease.split_once('/').filter(|(namespace, name)| is_name(namespace) && is_name(name));
        let (namespace, name) = parts.ok_or("that is no name of a Lease")?;
        let request = Request::new(Lease::url_path(&(), Some(namespace))).get(name, &GetParams::default())?;
        // The answer is read here for its time: the clock of the user's machine may be wrong.
        let (head, body) = client.send(request.map(Body::from)).await?.into_parts();
        match head.status.as_u16() {
            200 => {}
            404 => return Ok(Self::Gone),
            403 => return Err(FORBIDDEN.into()),
            _ => return Err(head.status.to_string().into()),
        }
        let date = head.headers.get("date").and_then(|date| DateTimeParser::new().parse_timestamp(date).ok());
        let lease: Lease = serde_json::from_slice(&body.collect_bytes().await?)?;
        let spec = lease.spec.unwrap_or_default();
        let (since, now) =
            (spec.renew_time.ok_or("it was never renewed")?.0, date.unwrap_or_else(Timestamp::now));
        let is_held = spec.holder_identity.is_some_and(|holder| !holder.is_empty())
            && now.as_second() - since.as_second() <= spec.lease_duration_seconds.unwrap_or_default().into();
        Ok(if is_held { Self::Present } else { Self::Absent { since, now } })
    }
}

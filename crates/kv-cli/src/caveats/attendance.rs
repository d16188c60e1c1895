//! Determines from the leader election Lease whether an operator is active.

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::fmt::rfc2822::DateTimeParser;
use kube::api::GetParams;
use kube::client::Body;
use kube::core::Request;
use kube::{Client, Resource};

use crate::Failure;

/// Possible reasons why the API server denies access to a Lease. Uninstalling the operator also removes the
/// permission.
const FORBIDDEN: &str =
    "you are not in any group listed in the chart value leaseReaders, or the operator was uninstalled";

/// Operator liveness, as indicated by the leader election Lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Attendance {
    /// An operator holds the Lease.
    Present,
    /// The Lease was last renewed at `since`. `now` is the API server's current time.
    Absent { since: Timestamp, now: Timestamp },
    /// The Lease does not exist.
    Gone,
    /// The Lease cannot be read, for the given reason.
    Unknown(String),
}

impl Attendance {
    /// Reads the Lease `NAMESPACE/NAME`.
    pub async fn of(client: &Client, lease: &str) -> Self {
        let unreadable = |error| Self::Unknown(format!("its Lease {lease} cannot be read: {error}"));
        Self::read(client, lease).await.unwrap_or_else(unreadable)
    }

    async fn read(client: &Client, lease: &str) -> Result<Self, Failure> {
        // Validate the name: it becomes part of the URL path, and anyone who can edit the KvCluster controls
        // it.
        let is_name = |name: &str| {
            name.starts_with(|first: char| first.is_ascii_alphanumeric())
                && name.chars().all(|char| char.is_ascii_alphanumeric() || "-.".contains(char))
        };
        let parts = lease.split_once('/').filter(|(namespace, name)| is_name(namespace) && is_name(name));
        let (namespace, name) = parts.ok_or("invalid Lease name")?;
        let request = Request::new(Lease::url_path(&(), Some(namespace))).get(name, &GetParams::default())?;
        // Read the raw response to get its `Date` header, because the local clock may be wrong.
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

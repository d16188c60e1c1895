//! Reports features that nodes of the first release do not support. `spec.image` can pin that release
//! indefinitely.

use kv_api::Access;
use kv_plan::Observed;

use super::prober::NodeHandle;
use crate::provider::Platform;

/// Remembers a node that is too old for TLS.
#[derive(Default)]
pub(super) struct WithoutTls(Option<String>);

impl WithoutTls {
    /// Returns why `spec.tls` cannot be applied. Keeps the previous result while no node is reporting, for
    /// example during a restart.
    pub fn observe(&mut self, observed: &Observed) -> Option<String> {
        let nodes = observed.shards.iter().flat_map(|shard| &shard.nodes);
        let reports =
            nodes.filter_map(|node| node.report.as_ref()).filter(|report| report.uid == observed.uid);
        if reports.clone().next().is_some() {
            // TLS was added in the same release as the user table.
            self.0 = reports
                .filter(|report| report.users_digest.is_none())
                .map(|report| report.name.clone())
                .min();
        }
        let name = self.0.as_ref()?;
        Some(format!("spec.tls cannot be applied: the image of {name} is too old for TLS; update spec.image"))
    }
}

/// Returns a problem if any of these nodes rejects the current password. They read it only at startup.
pub(super) async fn refused_password<P: Platform>(
    provider: &P,
    access: &Access,
    nodes: &[(String, NodeHandle)],
) -> Option<String> {
    nodes.first()?;
    let place = access.users.first()?.passwords.first()?;
    let secret = provider.secret(&place.secret).await.ok()??;
    let password = kv_tls::binary_password(secret.get(&place.key)?);
    for (name, node) in nodes {
        if node.refuses_password(&password).await {
            return Some(format!(
                "the new password in Secret {} cannot be applied: the image of {name} is too old to change \
                 passwords at runtime; update spec.image, or restart the nodes",
                place.secret
            ));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use kv_plan::{NodeObserved, Presence, ShardObserved, Site, Template};
    use kv_protocol::control::NodeReport;

    use super::*;
    use crate::seen::tests::report;

    #[test]
    fn tls_waits_until_no_node_of_the_first_release_is_left() {
        let observed = |digests: &[Option<&str>]| {
            let node = |digest: &Option<&str>| NodeObserved {
                name: "a-0-0".into(),
                ordinal: 0,
                presence: Presence::Running,
                report: Some(NodeReport { users_digest: digest.map(str::to_owned), ..report(1) }),
                silent_ms: 0,
                address: None,
                template: Template::Current,
                site: Site::default(),
            };
            let shard =
                ShardObserved { nodes: digests.iter().map(node).collect(), ..ShardObserved::default() };
            Observed { uid: report(1).uid, name: "a".into(), shards: vec![shard] }
        };
        let mut without = WithoutTls::default();
        assert_eq!(without.observe(&observed(&[])), None);
        assert!(without.observe(&observed(&[Some(""), None])).unwrap().contains("update spec.image"));
        assert!(without.observe(&observed(&[])).is_some(), "the nodes restart");
        assert_eq!(without.observe(&observed(&[Some(""), Some("")])), None);
    }
}

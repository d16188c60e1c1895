//! `spec.service.external.settleTime`.

use std::time::Duration;

use schemars::{Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::validate::Findings;

/// The unparsed duration from the spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SettleTime(String);

impl SettleTime {
    pub(super) const FIELD: &str = "spec.service.external.settleTime";

    pub(super) fn schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "Time that load balancers and DNS need to start routing to a node, up to 1h. It is \
                 measured from when the node's Service got its address or the node started, whichever is \
                 later. During this time the node receives no slots, and is not promoted for an update or \
                 a drain. Failovers do not wait. Default: 3m for load balancers, otherwise 0s.",
            "type": "string",
            "maxLength": super::schema::MAX_DURATION,
            "pattern": super::duration::PATTERN,
            "x-kubernetes-validations": super::duration::rules("spec.service.external.settleTime", "0s", "1h"),
        })
    }
}

#[cfg(feature = "kubernetes")]
impl super::KvClusterSpec {
    /// How long a new external address takes to become reachable. `is_balanced` is true for a load balancer,
    /// and false for a Kubernetes node's address.
    pub fn settle_time(&self, is_balanced: bool) -> Duration {
        let given = self.external().and_then(|external| super::duration(&external.settle_time.as_ref()?.0));
        given.unwrap_or(if is_balanced { Duration::from_mins(3) } else { Duration::ZERO })
    }
}

impl Findings {
    pub(super) fn settle_time(&mut self, SettleTime(text): &SettleTime) {
        let bounds = Duration::ZERO..=Duration::from_hours(1);
        self.duration(SettleTime::FIELD, text, bounds, "up to 1h, such as 3m");
    }
}

#[cfg(all(test, feature = "kubernetes"))]
mod tests {
    use crate::testing::cluster;

    #[test]
    fn settle_time_is_read_checked_and_written_like_any_field() {
        let with = |field: &str| cluster(&format!("service: {{external: {{type: LoadBalancer, {field}}}}}"));
        for (field, seconds) in [("", [180, 0]), ("settleTime: 0s", [0, 0]), ("settleTime: 5m", [300, 300])] {
            assert_eq!(
                [true, false].map(|balanced| with(field).spec.settle_time(balanced).as_secs()),
                seconds
            );
            assert!(with(field).validate().unwrap().config.is_empty());
        }
        let written = serde_json::to_value(with("settleTime: 5m")).unwrap();
        assert_eq!(written["spec"]["service"]["external"]["settleTime"], "5m");
        for wrong in ["settleTime: 61m", "settleTime: soon", "settleTime: -1s"] {
            assert_eq!(with(wrong).validate().unwrap_err()[0].field, "spec.service.external.settleTime");
        }
    }
}

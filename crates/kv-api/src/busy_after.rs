//! `spec.failover.busyAfter`.

use schemars::{Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

/// The unparsed duration from the spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BusyAfter(pub(super) String);

impl BusyAfter {
    pub(super) const FIELD: &str = "spec.failover.busyAfter";

    pub(super) fn schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "How long a node may spend on a single command or script, from 1s to 1h. A busy master \
                 keeps its role during this time. After that it is considered unresponsive, and is \
                 replaced once `downAfter` has passed. Default: 15s.",
            "type": "string",
            "maxLength": super::schema::MAX_DURATION,
            "pattern": super::duration::PATTERN,
            "x-kubernetes-validations": super::duration::rules("spec.failover.busyAfter", "1s", "1h"),
        })
    }
}

#[cfg(test)]
mod tests {
    use kv_protocol::heartbeat::BUSY_AFTER;

    use crate::{KvCluster, read};

    fn cluster(failover: &str) -> Result<KvCluster, String> {
        let head = "apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: a}";
        read(&format!("{{{head}, spec: {{shards: 1, failover: {failover}}}}}"))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn busy_after_is_read_checked_and_written_like_any_field() {
        let given = cluster("{busyAfter: 1m30s, downAfter: 3s}").unwrap();
        let spec = given.validate().unwrap();
        assert_eq!(spec.config, [(BUSY_AFTER.to_owned(), "90000".to_owned())].into());
        assert_eq!(spec.failover.down_after_ms, 3000);
        let written = serde_json::to_value(&given).unwrap();
        assert_eq!(written["spec"]["failover"]["busyAfter"], "1m30s");
        assert_eq!(written["spec"].get("config"), None);
        assert_eq!(read(&written.to_string()).unwrap(), given);

        assert!(
            cluster("{}").unwrap().validate().unwrap().config.is_empty(),
            "older nodes get no new directive"
        );
        for wrong in ["999ms", "61m", "soon"] {
            let errors = cluster(&format!("{{busyAfter: {wrong}}}")).unwrap().validate().unwrap_err();
            assert_eq!(
                errors.iter().map(|error| &error.field).collect::<Vec<_>>(),
                ["spec.failover.busyAfter"]
            );
        }
        assert!(cluster("{busyAfter: 15}").unwrap_err().starts_with("spec.failover.busyAfter: "));
        assert_eq!(cluster("{busyAftr: 15s}").unwrap_err(), "unknown field: spec.failover.busyAftr");
    }
}

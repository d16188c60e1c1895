//! The one-time permission to fail over without a quorum (`spec.failover.onQuorumLoss`). Before it is acted
//! on, an annotation on the KvCluster records the shards that it applies to. Unrelated spec changes do not
//! renew it.

use std::collections::BTreeMap;

use kv_types::id::Epoch;

use crate::object::ObjectMeta;

use crate::{KvCluster, OnQuorumLoss};

/// The annotation that records the shards in which a failover was forced.
pub const ANNOTATION: &str = "kvcluster.io/forced";

/// The state of the permission to fail over without a quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Force {
    /// Failover without a quorum is not permitted.
    #[default]
    Denied,
    /// The user has withdrawn the permission, and the annotation still records its use.
    Withdrawn,
    /// The permission is granted and has not been used yet.
    Granted,
    /// The permission was used for these shards, each listed with the epoch of its abandoned configuration.
    Used(BTreeMap<u16, Epoch>),
}

impl Force {
    /// Reads from a KvCluster whether a failover without a quorum is permitted.
    #[must_use]
    #[doc(hidden)]
    pub fn requested_by(object: &KvCluster) -> Self {
        let kept = kept(&object.metadata);
        match (object.spec.failover.on_quorum_loss, kept) {
            (OnQuorumLoss::Abort, None) => Self::Denied,
            (OnQuorumLoss::Abort, Some(_)) => Self::Withdrawn,
            (OnQuorumLoss::ForceWithPossibleDataLoss, None) => Self::Granted,
            (OnQuorumLoss::ForceWithPossibleDataLoss, Some(text)) => Self::Used(read(text)),
        }
    }

    /// The epoch of this shard's abandoned configuration.
    #[must_use]
    pub fn epoch(&self, shard: u16) -> Option<Epoch> {
        match self {
            Self::Used(shards) => shards.get(&shard).copied(),
            _ => None,
        }
    }
}

/// The value of the annotation, if an object has it.
#[must_use]
pub fn kept(meta: &ObjectMeta) -> Option<&str> {
    meta.annotations.as_ref()?.get(ANNOTATION).map(String::as_str)
}

/// Whether the annotation should be set to `text`, or removed if `text` is `None`. Setting it requires the
/// current value to match `before`, because another operator may have changed it.
#[must_use]
pub fn is_due(meta: &ObjectMeta, text: Option<&str>, before: Option<&BTreeMap<u16, Epoch>>) -> bool {
    let kept = kept(meta);
    match text {
        Some(_) => kept.map(read).as_ref() == before,
        None => kept.is_some(),
    }
}

/// The value of the annotation for these shards: `0@17,3@40`, or `none`.
#[must_use]
pub fn write(shards: &BTreeMap<u16, Epoch>) -> String {
    let words: Vec<_> = shards.iter().map(|(shard, epoch)| format!("{shard}@{epoch}")).collect();
    if words.is_empty() { "none".to_owned() } else { words.join(",") }
}

/// Parses the annotation. Invalid entries do not permit a forced failover.
fn read(text: &str) -> BTreeMap<u16, Epoch> {
    let word = |word: &str| {
        let (shard, epoch) = word.split_once('@')?;
        Some((shard.parse().ok()?, Epoch(epoch.parse().ok()?)))
    };
    text.split(',').filter_map(word).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn force(policy: &str, annotation: Option<&str>) -> Force {
        let annotations = annotation.map(|text| format!(", annotations: {{{ANNOTATION}: \"{text}\"}}"));
        let text = format!(
            "{{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {{name: a{}}}, \
             spec: {{shards: 1, failover: {{onQuorumLoss: {policy}}}}}}}",
            annotations.unwrap_or_default()
        );
        Force::requested_by(&crate::read(&text).unwrap())
    }

    #[test]
    fn what_is_kept_of_a_permission_only_becomes_less() {
        let due = |kept: Option<&str>, text: Option<&str>, before: Option<&str>| {
            let annotations = kept.map(|kept| BTreeMap::from([(ANNOTATION.to_owned(), kept.to_owned())]));
            is_due(&ObjectMeta { annotations, ..ObjectMeta::default() }, text, before.map(read).as_ref())
        };
        assert!(due(None, Some("0@17"), None) && due(Some("0@17"), None, None) && !due(None, None, None));
        assert!(due(Some("0@17,3@40"), Some("3@40"), Some("0@17,3@40")));
        assert!(!due(Some("0@17"), Some("none"), None), "it was used by somebody else");
        assert!(!due(Some("0@18"), Some("none"), Some("0@17")), "it is another one");
    }

    #[test]
    fn a_permission_that_was_used_permits_nothing_else() {
        let shards = BTreeMap::from([(0, Epoch(17)), (3, Epoch(40))]);
        assert_eq!(force("Abort", None), Force::Denied);
        assert_eq!(force("Abort", Some("0@17")), Force::Withdrawn);
        assert_eq!(force("ForceWithPossibleDataLoss", None), Force::Granted);
        let used = force("ForceWithPossibleDataLoss", Some(&write(&shards)));
        assert_eq!(used, Force::Used(shards));
        assert_eq!((used.epoch(3), used.epoch(1)), (Some(Epoch(40)), None));
        for text in [write(&BTreeMap::new()).as_str(), "", "0", "x@1"] {
            let used = force("ForceWithPossibleDataLoss", Some(text));
            assert_eq!(used, Force::Used(BTreeMap::new()), "{text}");
        }
    }
}

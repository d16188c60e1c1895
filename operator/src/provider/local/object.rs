//! What the local provider keeps of the KvCluster beside the settings of nodes: its annotations, its memory limit, and the size of
//! its volumes.

use std::collections::BTreeMap;

use kv_core::plan::{Vote, Workload};

use super::admit::{self, AdmitError};
use super::layout::Layout;
use crate::crd::{KvCluster, Resources, bytes, memory};
use crate::founded;
use crate::provider::{Annotations, MemoryLimits, own_annotations};

#[derive(Debug, Default)]
pub(super) struct Object {
    pub annotations: Annotations,
    /// The resources of the spec, if `maxmemory` follows from them.
    wanted: Option<Resources>,
    /// The last ones that the data have fitted.
    in_force: Option<Resources>,
    derives: bool,
    /// The bytes of each volume; `None` for memory only.
    pub volume_size: Option<u64>,
}

impl Object {
    /// Reads the KvCluster of a folder. If an earlier release made that, the operator's votes tell which shards were founded.
    pub fn load(
        layout: &Layout,
        workloads: &[Workload],
        votes: &BTreeMap<u16, Vote>,
    ) -> Result<Self, AdmitError> {
        let mut object = Self::default();
        let Some((cluster, spec)) = admit::load(layout)? else { return Ok(object) };
        object.take(&super::lifecycle::in_force(layout, &cluster, &cluster.spec)?);
        object.in_force.clone_from(&object.wanted);
        let uid = cluster.metadata.uid.unwrap_or_default();
        if spec.durable
            && object
                .annotations
                .get(founded::ANNOTATION)
                .and_then(|text| founded::read(text, &uid))
                .is_none()
        {
            let shards =
                workloads.iter().map(|workload| workload.shard).filter(|shard| votes.contains_key(shard));
            let text = founded::write(shards.map(|shard| (shard, None)).collect(), false, &uid);
            admit::annotate(layout, founded::ANNOTATION, |_| Some(Some(text.clone())))?;
            object.annotations.insert(founded::ANNOTATION.to_owned(), text);
        }
        Ok(object)
    }

    pub fn take(&mut self, cluster: &KvCluster) {
        self.annotations = own_annotations(&cluster.metadata);
        self.volume_size = cluster.volume().and_then(|volume| bytes(&volume.size));
        self.derives = memory::is_derived(&cluster.spec);
        self.wanted = cluster.spec.resources.clone().filter(|_| self.derives);
    }

    /// Takes note of an annotation that was set or removed.
    pub fn annotate(&mut self, name: &str, value: Option<&str>) {
        self.annotations.remove(name);
        self.annotations.extend(value.map(|value| (name.to_owned(), value.to_owned())));
    }

    /// The `maxmemory` of these nodes. Processes have no limit, so a new one is in force as soon as the data fit.
    pub fn limit_memory<'a>(&mut self, nodes: impl Iterator<Item = &'a String>, used: u64) -> MemoryLimits {
        let refusal = memory::refusal(self.wanted.as_ref(), self.in_force.as_ref(), used, false);
        if refusal.is_none() {
            self.in_force.clone_from(&self.wanted);
        }
        let most = memory::maxmemory(self.in_force.as_ref());
        MemoryLimits {
            maxmemory: nodes.filter(|_| self.derives).map(|node| (node.clone(), most.clone())).collect(),
            refusal,
        }
    }
}

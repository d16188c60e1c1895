//! A watch cache that stores objects as compressed JSON. The objects of one kind differ in little more than their names,
//! so the first one serves as the dictionary. A pod then takes a few hundred bytes instead of 6 kB.
//!
//! A reconciliation pass looks up the same objects many times, so the objects of recently used clusters also stay parsed.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};

use kube::runtime::watcher::Event;
use kube::{Resource, ResourceExt};
use kv_engine::lock;
use lz4_flex::block::{compress_prepend_size_with_dict, decompress_size_prepended_with_dict};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The objects of at least this many clusters stay parsed, and of at most twice as many. That covers the clusters
/// that fail over together when a host fails.
const RECENT_CLUSTERS: usize = 128;

/// An object's namespace and name, as `NAMESPACE/NAME`.
type Path = Box<str>;

/// The objects of one kind.
pub(crate) struct Packed<K> {
    state: Mutex<State<K>>,
    /// The label that names an object's cluster.
    label: &'static str,
    /// A field, so that lookups need no `Deserialize` bound.
    parse: fn(&[u8]) -> serde_json::Result<K>,
}

struct State<K> {
    /// Empty until the first object arrives, and constant afterwards.
    dictionary: Vec<u8>,
    texts: HashMap<Path, Box<[u8]>>,
    /// Buffer for a listing that is still in progress.
    listed: HashMap<Path, Box<[u8]>>,
    /// The objects that were used since `older` was last replaced, and their clusters.
    recent: HashMap<Path, Arc<K>>,
    clusters: HashSet<Path>,
    older: HashMap<Path, Arc<K>>,
}

impl<K: Resource + Serialize + DeserializeOwned> Packed<K> {
    pub(crate) fn new(label: &'static str) -> Self {
        let (dictionary, texts, listed, recent, clusters, older) = Default::default();
        let state = Mutex::new(State { dictionary, texts, listed, recent, clusters, older });
        Self { state, label, parse: |text| serde_json::from_slice(text) }
    }

    /// Applies a watch event. A listing takes effect when it is complete.
    pub(crate) fn apply(&self, event: &Event<K>) {
        let state = &mut *lock(&self.state);
        match event {
            Event::Apply(object) => {
                let (path, text) = (path_of(object), state.pack(object));
                state.remove(&path);
                state.texts.insert(path, text);
            }
            Event::Delete(object) => state.remove(&path_of(object)),
            Event::Init => state.listed.clear(),
            Event::InitApply(object) => {
                let text = state.pack(object);
                state.listed.insert(path_of(object), text);
            }
            Event::InitDone => {
                state.texts = std::mem::take(&mut state.listed);
                state.recent.clear();
                state.older.clear();
            }
        }
    }
}

impl<K: Resource> Packed<K> {
    pub(crate) fn get(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        let key = path(namespace, name);
        let state = &mut *lock(&self.state);
        if let Some(object) = state.recent.get(&key) {
            return Some(Arc::clone(object));
        }
        let object = match state.older.remove(&key) {
            Some(object) => object,
            None => {
                let text = decompress_size_prepended_with_dict(state.texts.get(&key)?, &state.dictionary);
                let object = (self.parse)(&text.unwrap_or_default());
                Arc::new(
                    object
                        .inspect_err(|error| tracing::error!(%key, %error, "cannot read a cached object"))
                        .ok()?,
                )
            }
        };
        let cluster = path(namespace, object.labels().get(self.label).map_or("", String::as_str));
        if state.clusters.len() >= RECENT_CLUSTERS && !state.clusters.contains(&cluster) {
            state.clusters.clear();
            state.older = std::mem::take(&mut state.recent);
        }
        state.clusters.insert(cluster);
        state.recent.insert(key, Arc::clone(&object));
        Some(object)
    }
}

impl<K> State<K> {
    fn pack(&mut self, object: &impl Serialize) -> Box<[u8]> {
        // Kubernetes objects always serialize.
        let text = serde_json::to_vec(object).unwrap_or_default();
        if self.dictionary.is_empty() {
            self.dictionary.clone_from(&text);
        }
        // A copy, because shrinking the buffer would fragment the heap.
        compress_prepend_size_with_dict(&text, &self.dictionary).as_slice().into()
    }

    fn remove(&mut self, path: &str) {
        self.texts.remove(path);
        self.recent.remove(path);
        self.older.remove(path);
    }
}

fn path(namespace: &str, name: &str) -> Path {
    [namespace, name].join("/").into()
}

fn path_of(object: &impl Resource) -> Path {
    path(&object.namespace().unwrap_or_default(), &object.name_any())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{Pod, Secret};
    use kube::core::PartialObjectMeta;
    use serde_json::json;

    use super::*;
    use crate::names::CLUSTER;

    fn pod(cluster: usize, version: &str) -> Pod {
        let mut pod = crate::tests::pod(0, &json!({ CLUSTER: format!("c{cluster}") }), "True");
        pod["metadata"]["name"] = json!(format!("c{cluster}-0-0"));
        pod["metadata"]["resourceVersion"] = json!(version);
        serde_json::from_value(pod).unwrap()
    }

    fn get(cache: &Packed<Pod>, cluster: usize) -> Option<Pod> {
        cache.get("market", &format!("c{cluster}-0-0")).map(Arc::unwrap_or_clone)
    }

    #[test]
    fn lookups_return_the_latest_version_while_few_objects_stay_parsed() {
        let (cache, all) = (Packed::new(CLUSTER), 0..5 * RECENT_CLUSTERS);
        for version in ["1", "2"] {
            all.clone().for_each(|n| cache.apply(&Event::Apply(pod(n, version))));
            // Start with the objects that are parsed.
            assert!(all.clone().rev().all(|n| get(&cache, n) == Some(pod(n, version))));
            let held: Vec<_> =
                all.clone().map(|n| cache.get("market", &format!("c{n}-0-0")).unwrap()).collect();
            let parsed = held.iter().filter(|pod| Arc::strong_count(pod) > 1).count();
            assert!((RECENT_CLUSTERS..=2 * RECENT_CLUSTERS).contains(&parsed), "{parsed}");
        }
        assert!(cache.get("other", "c0-0-0").is_none());
        all.clone().for_each(|n| cache.apply(&Event::Delete(pod(n, "3"))));
        assert!(all.rev().all(|n| get(&cache, n).is_none()));
    }

    #[test]
    fn a_listing_replaces_all_objects_once_it_is_complete() {
        let cache = Packed::new(CLUSTER);
        let interrupted = [Event::Init, Event::InitApply(pod(2, "1"))];
        let events = [Event::Apply(pod(0, "1")), Event::Apply(pod(1, "1"))].into_iter().chain(interrupted);
        events.chain([Event::Init, Event::InitApply(pod(1, "2"))]).for_each(|event| cache.apply(&event));
        assert_eq!([0, 1, 2].map(|n| get(&cache, n)), [Some(pod(0, "1")), Some(pod(1, "1")), None]);
        cache.apply(&Event::InitDone);
        assert_eq!([0, 1, 2].map(|n| get(&cache, n)), [None, Some(pod(1, "2")), None]);
    }

    #[test]
    fn objects_may_be_larger_than_the_compression_window() {
        let large = |cluster: usize, numbers: usize| {
            let mut pod = pod(cluster, "1");
            let text = (0..numbers).map(|n| format!("{} ", n * n + cluster)).collect();
            pod.annotations_mut().insert("large".into(), text);
            pod
        };
        for first in [0, 30_000] {
            let (cache, pods) = (Packed::new(CLUSTER), [large(0, first), large(1, 20_000), large(2, 1)]);
            pods.iter().for_each(|pod| cache.apply(&Event::Apply(pod.clone())));
            assert!([0, 1, 2].map(|n| get(&cache, n)) == pods.map(Some));
        }
    }

    #[test]
    fn metadata_without_its_object_can_be_cached() {
        let metadata = json!({ "name": "shop-auth", "namespace": "market", "resourceVersion": "4" });
        let secret =
            json!({ "apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadata", "metadata": metadata });
        let secret: PartialObjectMeta<Secret> = serde_json::from_value(secret).unwrap();
        let cache = Packed::new(CLUSTER);
        cache.apply(&Event::Apply(secret.clone()));
        assert_eq!(cache.get("market", "shop-auth").unwrap().metadata, secret.metadata);
    }
}

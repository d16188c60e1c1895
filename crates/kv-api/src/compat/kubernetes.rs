//! Makes the released KvCluster usable with a Kubernetes client.

use std::borrow::Cow;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::core::object::{HasSpec, HasStatus};
use kube::core::{ApiResource, CustomResourceExt, NamespaceResourceScope, Resource};

use crate::KvClusterStatus;
use crate::compat::convert::delegate;
use crate::compat::resource::KvCluster;
use crate::compat::spec::KvClusterSpec;
use crate::object::ObjectMeta;

delegate!(JsonSchema: KvCluster);

impl KvCluster {
    /// Creates an object with this name and spec.
    pub fn new(name: &str, spec: KvClusterSpec) -> Self {
        Self {
            metadata: ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() },
            spec,
            status: None,
        }
    }
}

impl Resource for KvCluster {
    type DynamicType = ();
    type Scope = NamespaceResourceScope;

    fn kind((): &()) -> Cow<'_, str> {
        crate::KvCluster::kind(&())
    }

    fn group((): &()) -> Cow<'_, str> {
        crate::KvCluster::group(&())
    }

    fn version((): &()) -> Cow<'_, str> {
        crate::KvCluster::version(&())
    }

    fn plural((): &()) -> Cow<'_, str> {
        crate::KvCluster::plural(&())
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl CustomResourceExt for KvCluster {
    fn crd() -> CustomResourceDefinition {
        crate::KvCluster::crd()
    }

    fn crd_name() -> &'static str {
        crate::KvCluster::crd_name()
    }

    fn api_resource() -> ApiResource {
        crate::KvCluster::api_resource()
    }

    fn shortnames() -> &'static [&'static str] {
        crate::KvCluster::shortnames()
    }
}

impl HasSpec for KvCluster {
    type Spec = KvClusterSpec;

    fn spec(&self) -> &KvClusterSpec {
        &self.spec
    }

    fn spec_mut(&mut self) -> &mut KvClusterSpec {
        &mut self.spec
    }
}

impl HasStatus for KvCluster {
    type Status = KvClusterStatus;

    fn status(&self) -> Option<&KvClusterStatus> {
        self.status.as_ref()
    }

    fn status_mut(&mut self) -> &mut Option<KvClusterStatus> {
        &mut self.status
    }
}

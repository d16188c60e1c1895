//! `externalIPs` in the templates of Services. Kubernetes sends what any pod sends to such an address to the Service, and nobody
//! checks whose address it is (CVE-2020-8554).

use serde_json::Value;

use super::{InvalidField, KvClusterSpec, Service, ServiceTemplate};

impl KvClusterSpec {
    /// What users want of each Service, with the path of its field.
    fn service_templates(&self) -> impl Iterator<Item = (String, &ServiceTemplate)> {
        let of_nodes = self.service.iter().flat_map(Service::templates);
        let of_proxies = self.proxy.iter().filter_map(|proxy| proxy.service.as_ref());
        of_nodes
            .map(|(name, template)| (format!("spec.service.{name}"), template))
            .chain(of_proxies.map(|template| ("spec.proxy.service".to_owned(), template)))
    }

    /// The fields that an operator refuses unless it was told to allow `externalIPs`.
    pub(crate) fn external_ips(&self) -> Vec<InvalidField> {
        let claims = |template: &ServiceTemplate| {
            template.spec.get("externalIPs").and_then(Value::as_array).is_some_and(|all| !all.is_empty())
        };
        let reason = "is not allowed, since it can divert the traffic of other pods: use the type LoadBalancer or NodePort, or \
                      have the operator installed with allowExternalIPs=true";
        self.service_templates()
            .filter(|(_, template)| claims(template))
            .map(|(field, _)| InvalidField {
                field: format!("{field}.spec.externalIPs"),
                reason: reason.into(),
            })
            .collect()
    }
}

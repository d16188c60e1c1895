//! Restricts `externalIPs` in Service templates. Kubernetes routes every pod's traffic for such an address to
//! the Service, without checking who owns the address (CVE-2020-8554).

use serde_json::Value;

use super::{InvalidField, KvClusterSpec, Service, ServiceTemplate};

impl KvClusterSpec {
    /// All Service templates in the spec, with their field paths.
    fn service_templates(&self) -> impl Iterator<Item = (String, &ServiceTemplate)> {
        let of_nodes = self.service.iter().flat_map(Service::templates);
        let of_proxies = self.proxy.iter().filter_map(|proxy| proxy.service.as_ref());
        of_nodes
            .map(|(name, template)| (format!("spec.service.{name}"), template))
            .chain(of_proxies.map(|template| ("spec.proxy.service".to_owned(), template)))
    }

    /// The fields that the operator rejects unless it is configured to allow `externalIPs`.
    pub fn external_ips(&self) -> Vec<InvalidField> {
        let claims = |template: &ServiceTemplate| {
            template.spec.get("externalIPs").and_then(Value::as_array).is_some_and(|all| !all.is_empty())
        };
        let reason = "is not allowed, because it can intercept traffic from other pods: use type LoadBalancer or \
             NodePort, or install the operator with allowExternalIPs=true";
        self.service_templates()
            .filter(|(_, template)| claims(template))
            .map(|(field, _)| InvalidField {
                field: format!("{field}.spec.externalIPs"),
                reason: reason.into(),
            })
            .collect()
    }
}

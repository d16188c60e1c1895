//! The pods, logs and objects of a KvCluster, for `cli`, `logs` and `report`. Everything goes through the API server.

use std::future::ready;
use std::io;
use std::time::Duration;

use futures::future::join_all;
use futures::{AsyncBufReadExt, StreamExt, TryStreamExt, stream};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::api::{Api, ListParams, LogParams};
use kube::{Client, ResourceExt};
use kv_api::KvCluster;
use kv_api::template::NODE;
use kv_engine::certificates::issued_secret;
use kv_engine::provider::SecretValues;
use kv_kubernetes::{explain, names};
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use crate::Failure;
use crate::caveats::Evidence;
use crate::gameday::Stream;
use crate::reach::{Line, Lines, Log, Mark, Node, Reach, Subject, Window};

/// Label selector for operator pods.
const OPERATORS: &str = "app.kubernetes.io/name=kv-operator";

/// Name of the operator's container.
const OPERATOR: &str = "operator";

/// Timeout for API server requests.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);

/// API path and resource name for each kind of object that belongs to a cluster.
const KINDS: [(&str, &str); 8] = [
    ("api/v1", "pods"),
    ("api/v1", "services"),
    ("api/v1", "configmaps"),
    ("api/v1", "persistentvolumeclaims"),
    ("apis/apps/v1", "statefulsets"),
    ("apis/apps/v1", "deployments"),
    ("apis/policy/v1", "poddisruptionbudgets"),
    ("apis/networking.k8s.io/v1", "networkpolicies"),
];

/// A handle to a KvCluster on the API server.
pub(super) struct InNamespace {
    pub client: Client,
    pub namespace: String,
    pub name: String,
}

/// Awaits an API server request with a timeout.
pub(super) async fn answer<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T, Failure> {
    let late = |_| format!("the API server did not respond within {} s", ANSWER_WITHIN.as_secs());
    timeout(ANSWER_WITHIN, request).await.map_err(late)?.map_err(super::failure)
}

impl InNamespace {
    fn pods_in(&self, namespace: &str) -> Api<Pod> {
        Api::namespaced(self.client.clone(), namespace)
    }

    /// Lists the pods whose `label` is set to the cluster name, sorted by name.
    pub(super) async fn pods(&self, label: &str) -> Result<Vec<Pod>, Failure> {
        let selected = ListParams::default().labels(&format!("{label}={}", self.name));
        let mut pods = answer(self.pods_in(&self.namespace).list(&selected)).await?.items;
        pods.sort_by_key(|pod| (pod.name_any().len(), pod.name_any()));
        Ok(pods)
    }

    /// Lists the pods of the operator named in the KvCluster's annotation, or of all operators if there is
    /// none.
    async fn operators(&self) -> Result<Vec<Pod>, Failure> {
        let manifest = self.manifest().await.unwrap_or_default();
        let lease =
            manifest.pointer("/metadata/annotations").and_then(|all| all.get(names::OPERATOR)?.as_str());
        let api = match lease.and_then(|lease| lease.split_once('/')) {
            Some((namespace, _)) => self.pods_in(namespace),
            None => Api::all(self.client.clone()),
        };
        let pods = answer(api.list(&ListParams::default().labels(OPERATORS))).await?.items;
        if pods.is_empty() { Err(format!("no pod has the label {OPERATORS}").into()) } else { Ok(pods) }
    }

    /// Fetches `path` as untyped JSON, which preserves fields unknown to this release.
    async fn get(&self, path: &str) -> Result<Value, Failure> {
        let request = http::Request::get(path).body(Vec::new())?;
        answer(self.client.request(request)).await
    }

    async fn list(&self, api: &str, kind: &str, selector: &str) -> Result<Vec<Value>, Failure> {
        let request = kube::core::Request::new(format!("/{api}/namespaces/{}/{kind}", self.namespace));
        let mut list: Value =
            answer(self.client.request(request.list(&ListParams::default().labels(selector))?)).await?;
        Ok(serde_json::from_value(list.get_mut("items").map(Value::take).unwrap_or_default())
            .unwrap_or_default())
    }

    /// The objects of a kind that belong to the nodes, the proxies or `kv-backup`.
    async fn of_kind(&self, api: &str, kind: &str) -> Result<Value, Failure> {
        let (cluster, name) = (names::CLUSTER, &self.name);
        let mut objects = self.list(api, kind, &format!("{cluster}={name}")).await?;
        for label in [names::PROXY_OF, names::BACKUP_OF] {
            objects.extend(self.list(api, kind, &format!("{label}={name},!{cluster}")).await?);
        }
        Ok(objects.into())
    }

    /// Lists the events for the KvCluster and its objects, including deleted objects, oldest first.
    async fn events(&self) -> Result<Value, Failure> {
        let text = |event: &Value, path: &str| event.pointer(path).and_then(Value::as_str).map(str::to_owned);
        let events = self.list("api/v1", "events", "").await?;
        let mut events: Vec<_> = events
            .iter()
            .filter_map(|event| {
                let (kind, name) = (text(event, "/involvedObject/kind")?, text(event, "/involvedObject/name")?);
                let times = ["/series/lastObservedTime", "/lastTimestamp", "/eventTime"];
                let time = times.into_iter().find_map(|path| text(event, path));
                is_part(&self.name, &kind, &name).then(|| {
                    json!({
                        "time": time, "kind": kind, "name": name, "type": event.get("type"), "reason": event.get("reason"),
                        "message": event.get("message"), "count": event.pointer("/series/count").or(event.get("count")),
                    })
                })
            })
            .collect();
        events.sort_by_key(|event| text(event, "/time"));
        Ok(events.into())
    }
}

/// Whether the object with this kind and name is the cluster or belongs to it.
fn is_part(cluster: &str, kind: &str, name: &str) -> bool {
    let (proxy, backup) = (names::proxy(cluster), names::backup(cluster));
    match kind {
        "KvCluster" => name == cluster,
        "StatefulSet" | "PodDisruptionBudget" if names::shard_of_set(cluster, name).is_some() => true,
        "Pod" if names::node_of(cluster, name).is_some() => true,
        "PersistentVolumeClaim" => names::node_of_claim(cluster, name).is_some(),
        "Service" if name == cluster || name == names::master(cluster) => true,
        "Service" => name == proxy || names::behind_external(cluster, name).is_some(),
        "Certificate" => name == issued_secret(cluster),
        "Pod" | "ReplicaSet" => [proxy, backup].iter().any(|own| name.starts_with(&format!("{own}-"))),
        "Deployment" | "PodDisruptionBudget" => name == proxy || name == backup,
        _ => false,
    }
}

/// Whether the error means that the user is not allowed to port-forward.
fn is_forbidden(error: &kube::Error) -> bool {
    match error {
        kube::Error::Api(status) => status.code == 403,
        kube::Error::UpgradeConnection(kube::client::UpgradeConnectionError::ProtocolSwitch(code)) => {
            *code == http::StatusCode::FORBIDDEN
        }
        _ => false,
    }
}

fn log(pod: &Pod, container: &str) -> Log {
    let mut containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    Log {
        name: pod.name_any() + if container == names::REPLICATOR { REPLICATOR_SUFFIX } else { "" },
        container: Some((pod.namespace().unwrap_or_default(), container.to_owned())),
        is_operator: container == OPERATOR,
        has_previous: containers.any(|status| status.name == container && status.restart_count > 0),
    }
}

/// Distinguishes the log of the second container in the `kv-backup` pod.
const REPLICATOR_SUFFIX: &str = ".replicator";

impl Reach for InNamespace {
    const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

    fn name(&self) -> &str {
        &self.name
    }

    fn generated_secret(&self) -> Option<String> {
        Some(names::auth(&self.name))
    }

    async fn cluster(&self) -> Result<KvCluster, Failure> {
        answer(Api::<KvCluster>::namespaced(self.client.clone(), &self.namespace).get(&self.name)).await
    }

    async fn caveats(&self) -> Vec<String> {
        let found = async {
            let cluster = self.cluster().await.ok()?;
            let evidence =
                Evidence::of(&self.client, Some(&self.namespace), std::slice::from_ref(&cluster)).await;
            Some(evidence.caveats(&cluster).into_iter().map(|caveat| caveat.message).collect::<Vec<_>>())
        };
        let found = timeout(ANSWER_WITHIN, found).await.ok().flatten();
        found.unwrap_or_else(|| vec!["cannot determine whether the status is up to date".to_owned()])
    }

    async fn manifest(&self) -> Result<Value, Failure> {
        let api = <KvCluster as kube::Resource>::url_path(&(), Some(&self.namespace));
        let request = kube::core::Request::new(api).get(&self.name, &kube::api::GetParams::default())?;
        answer(self.client.request(request)).await
    }

    async fn objects(&self) -> Vec<(&'static str, Result<Value, Failure>)> {
        let owned = join_all(KINDS.map(|(api, kind)| async move { (kind, self.of_kind(api, kind).await) }));
        let (mut objects, events, operators, version) =
            futures::join!(owned, self.events(), self.operators(), self.get("/version"));
        let operators = operators.map(|pods| json!(pods));
        objects.extend([("events", events), ("operators", operators), ("kubernetes-version", version)]);
        objects
    }

    async fn secret(&self, name: &str) -> Result<Option<SecretValues>, Failure> {
        let secret =
            answer(Api::<Secret>::namespaced(self.client.clone(), &self.namespace).get_opt(name)).await?;
        Ok(secret
            .map(|secret| secret.data.into_iter().flatten().map(|(key, value)| (key, value.0)).collect()))
    }

    async fn own_passwords(&self) -> Vec<Vec<u8>> {
        let secrets = [names::control(&self.name), names::proxy(&self.name)];
        let secrets = join_all(secrets.iter().map(|name| self.secret(name))).await;
        secrets.into_iter().flatten().flatten().flat_map(SecretValues::into_values).collect()
    }

    async fn proxy_password(&self) -> Option<Vec<u8>> {
        self.secret(&names::proxy(&self.name)).await.ok()??.remove(kv_api::PROXY_PASSWORD_KEY)
    }

    async fn nodes(&self) -> Result<Vec<Node>, Failure> {
        let mut pods = self.pods(names::CLUSTER).await?;
        pods.sort_by_key(|pod| {
            let is_master = pod.labels().get(names::ROLE).is_some_and(|role| role == "master");
            (pod.metadata.deletion_timestamp.is_some(), !is_master)
        });
        let node = |pod: &Pod| {
            let status = pod.status.as_ref()?;
            let container =
                status.container_statuses.iter().flatten().find(|container| container.name == NODE)?;
            container.state.as_ref()?.running.as_ref()?;
            let ips: Vec<_> = status.pod_ips.iter().flatten().map(|ip| ip.ip.clone()).collect();
            (!ips.is_empty()).then(|| Node { name: pod.name_any(), ips, port: names::CLIENT_PORT })
        };
        Ok(pods.iter().filter_map(node).collect())
    }

    async fn proxy(&self) -> Result<Option<Node>, Failure> {
        let pods = self.pods(names::PROXY_OF).await?;
        let ready = pods
            .iter()
            .find(|pod| pod.metadata.deletion_timestamp.is_none() && crate::caveats::is_ready(pod));
        Ok(ready.map(|pod| Node { name: pod.name_any(), ips: Vec::new(), port: names::CLIENT_PORT }))
    }

    async fn open(&self, node: &Node) -> io::Result<Stream> {
        let forwarded = self.pods_in(&self.namespace).portforward(&node.name, &[node.port]).await;
        let mut forwarded = forwarded.map_err(|error| {
            if !is_forbidden(&error) {
                return io::Error::other(explain(&error));
            }
            let text =
                format!("you need permission to get and create pods/portforward in {}", self.namespace);
            io::Error::new(io::ErrorKind::PermissionDenied, text)
        })?;
        Ok(Box::new(forwarded.take_stream(node.port).ok_or(io::ErrorKind::NotConnected)?))
    }

    async fn logs(&self) -> Result<Vec<Log>, Failure> {
        let (nodes, proxies, backups) = futures::try_join!(
            self.pods(names::CLUSTER),
            self.pods(names::PROXY_OF),
            self.pods(names::BACKUP_OF)
        )?;
        if nodes.is_empty() && proxies.is_empty() {
            // Report an error if the cluster name is misspelled.
            self.manifest().await?;
        }
        let replicators =
            backups.iter().filter(|pod| pod.annotations().contains_key(names::REPLICATOR_CONFIG));
        Ok(nodes
            .iter()
            .map(|pod| log(pod, NODE))
            .chain(proxies.iter().map(|pod| log(pod, names::PROXY)))
            .chain(backups.iter().map(|pod| log(pod, names::BACKUP)))
            .chain(replicators.map(|pod| log(pod, names::REPLICATOR)))
            .collect())
    }

    async fn operator_logs(&self) -> Result<Vec<Log>, Failure> {
        Ok(self.operators().await?.iter().map(|pod| log(pod, OPERATOR)).collect())
    }

    async fn read(&self, log: &Log, window: Window) -> Result<Lines, Failure> {
        let (namespace, container) = log.container.clone().unwrap_or_default();
        let after = window.after.map(|mark| mark.time);
        // The API only accepts whole seconds.
        let since =
            after.or(window.since).map(|since| Timestamp::from_second(since.as_second())).transpose()?;
        let params = LogParams {
            container: Some(container),
            follow: window.follow,
            previous: window.previous,
            since_time: since,
            tail_lines: window.tail.and_then(|tail| i64::try_from(tail).ok()),
            timestamps: true,
            ..LogParams::default()
        };
        let pod = log.name.trim_end_matches(REPLICATOR_SUFFIX);
        let bytes = Box::pin(answer(self.pods_in(&namespace).log_stream(pod, &params)).await?);
        let lines = stream::try_unfold(bytes, |mut bytes| async move {
            let mut line = Vec::new();
            let length = bytes.read_until(b'\n', &mut line).await?;
            io::Result::Ok((length > 0).then(|| (String::from_utf8_lossy(&line).into_owned(), bytes)))
        });
        let timed = lines.and_then(|line| {
            // The kubelet writes its own errors to the log stream, without a timestamp.
            let timed = line.split_once(' ').and_then(|(time, text)| Some((time.parse().ok()?, text)));
            let timed = timed.map(|(time, text)| Line {
                mark: Mark { time, offset: 0 },
                text: text.trim_end().to_owned(),
            });
            ready(timed.ok_or_else(|| io::Error::other(line.trim_end().to_owned())))
        });
        Ok(timed.try_skip_while(move |line| ready(Ok(Some(line.mark.time) <= after))).boxed())
    }

    fn operator_line(&self, line: &str) -> (Subject, String) {
        operator_line(&self.namespace, &self.name, line)
    }
}

/// Parses a JSON log line. A line with a cluster name but no namespace, as written by older releases, may
/// belong to another tenant.
fn operator_line(namespace: &str, cluster: &str, line: &str) -> (Subject, String) {
    let Ok(mut fields) = serde_json::from_str::<Map<String, Value>>(line) else {
        return (Subject::Operator, line.to_owned());
    };
    let plain = |value: Value| if let Value::String(text) = value { text } else { value.to_string() };
    let mut take = |name: &str| fields.remove(name).map(plain);
    let subject = match (take("namespace"), take("cluster")) {
        (_, None) => Subject::Operator,
        (Some(of), Some(name)) if of == namespace && name == cluster => Subject::ThisCluster,
        _ => Subject::OtherCluster,
    };
    let [time, level, message] = ["timestamp", "level", "message"].map(|name| take(name).unwrap_or_default());
    let reason = take("reason").map_or_else(String::new, |reason| format!("{reason}: "));
    let shard = take("shard").map_or_else(String::new, |shard| format!("shard {shard}: "));
    fields.retain(|name, _| !["target", "warning", "span", "spans"].contains(&name.as_str()));
    let more: Vec<_> =
        fields.into_iter().map(|(name, value)| format!("; {name}: {}", plain(value))).collect();
    (subject, format!("{time} {level:5} {reason}{shard}{message}{}", more.concat()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{client, refusal};

    #[tokio::test]
    async fn only_a_missing_right_ends_the_attempts_to_reach_a_node() {
        for (code, kind) in [(403, io::ErrorKind::PermissionDenied), (404, io::ErrorKind::Other)] {
            let client = client(move |_| Some(refusal(code, "no")));
            let reach = InNamespace { client, namespace: "market".into(), name: "shop".into() };
            let node = Node { name: "shop-0-0".into(), ips: Vec::new(), port: names::CLIENT_PORT };
            assert_eq!(reach.open(&node).await.err().map(|error| error.kind()), Some(kind), "{code}");
        }
    }

    #[test]
    fn lines_and_events_of_other_clusters_are_left_out() {
        let line = |fields: &str| {
            let line = format!(r#"{{"timestamp":"T","level":"WARN","message":"m","target":"t"{fields}}}"#);
            operator_line("market", "shop", &line)
        };
        let own = line(r#","namespace":"market","cluster":"shop","shard":1,"reason":"R","error":"e""#);
        assert_eq!(own, (Subject::ThisCluster, "T WARN  R: shard 1: m; error: e".to_owned()));
        assert_eq!(line(r#","namespace":"other","cluster":"shop""#).0, Subject::OtherCluster);
        assert_eq!(line(r#","cluster":"shop""#).0, Subject::OtherCluster);
        assert_eq!(line("").0, Subject::Operator);
        assert!(is_part("shop", "Pod", "shop-0-1") && is_part("shop", "Pod", "shop-proxy-5d8-x"));
        assert!(!is_part("shop", "Pod", "shop-web-0") && !is_part("shop", "KvCluster", "shop-2"));
        assert!(
            is_part("shop", "Certificate", "shop-tls") && !is_part("shop", "Certificate", "shop-web-tls")
        );
    }
}

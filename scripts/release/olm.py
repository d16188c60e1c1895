"""olm.py CHART_YAML EXAMPLE DIRECTORY: converts the rendered chart on standard input into an OLM bundle (registry+v1).

The CRDs, permissions and Deployment all come from the chart. An object that OLM cannot install is an error.
"""

import json
import sys
from pathlib import Path
from typing import Any

import yaml

Object = dict[str, Any]

# The kinds, among those that OLM installs from a bundle's files, that the chart may contain.
PLAIN_KINDS = {"CustomResourceDefinition", "ClusterRole", "Role", "RoleBinding", "PodDisruptionBudget"}
HELM_LABELS = ("app.kubernetes.io/managed-by", "helm.sh/chart")
CHANNEL = "candidate"
DESCRIPTION = """\
kvcluster runs replicated, sharded key-value clusters that speak the Redis protocol. The operator handles failover, resharding, \
rolling updates, TLS and backups.

Create a KvCluster, and give your application the Secret `NAME-connection`. Removing the operator deletes no cluster.
"""


def clean(metadata: Object) -> None:
    """Removes the namespace, which OLM chooses, and Helm's labels and annotations."""
    metadata.pop("namespace", None)
    metadata.get("annotations", {}).pop("helm.sh/resource-policy", None)
    for label in HELM_LABELS:
        metadata.get("labels", {}).pop(label, None)


def take(objects: list[Object], kind: str, name: str | None = None) -> Object:
    """Removes and returns the only object of this kind and name."""
    [found] = [one for one in objects if one["kind"] == kind and name in (None, one["metadata"]["name"])]
    objects.remove(found)
    return found


def take_permissions(objects: list[Object], kind: str, account: str) -> list[Object]:
    """Removes the Roles or ClusterRoles of the service account with their bindings, and returns their rules for the CSV."""
    bindings = [one for one in objects if one["kind"] == f"{kind}Binding" and one["subjects"][0]["name"] == account]
    rules = []
    for binding in bindings:
        objects.remove(binding)
        rules += take(objects, kind, binding["roleRef"]["name"])["rules"]
    return [{"serviceAccountName": account, "rules": rules}]


def watch_target_namespaces(container: Object) -> None:
    """Makes the operator watch the namespaces of its OperatorGroup."""
    container["args"] = [argument for argument in container["args"] if not argument.startswith("--namespace=")]
    source = {"fieldRef": {"fieldPath": "metadata.annotations['olm.targetNamespaces']"}}
    container["env"].append({"name": "KV_NAMESPACE", "valueFrom": source})


def describe(crd: Object) -> Object:
    [version] = crd["spec"]["versions"]
    kind = crd["spec"]["names"]["kind"]
    description = version["schema"]["openAPIV3Schema"]["description"]
    return {"name": crd["metadata"]["name"], "version": version["name"], "kind": kind, "displayName": kind, "description": description}


def take_csv(objects: list[Object], chart: Object, example: Object) -> Object:
    """Builds the ClusterServiceVersion, and removes the objects that it replaces."""
    deployment, account = take(objects, "Deployment"), take(objects, "ServiceAccount")["metadata"]["name"]
    template = deployment["spec"]["template"]
    clean(template["metadata"])
    [container] = template["spec"]["containers"]
    watch_target_namespaces(container)
    [node_image] = [variable["value"] for variable in container["env"] if variable["name"] == "KV_NODE_IMAGE"]
    install = {
        "permissions": take_permissions(objects, "Role", account),
        "clusterPermissions": take_permissions(objects, "ClusterRole", account),
        "deployments": [{"name": deployment["metadata"]["name"], "label": deployment["metadata"]["labels"], "spec": deployment["spec"]}],
    }
    annotations = {
        "alm-examples": json.dumps([example]),
        "capabilities": "Full Lifecycle",
        "categories": "Database",
        "containerImage": container["image"],
        "description": chart["description"],
        "olm.skipRange": f"<{chart['version']}",
        "operatorframework.io/suggested-namespace": "kvcluster-system",
    }
    modes = ("OwnNamespace", "SingleNamespace", "MultiNamespace", "AllNamespaces")
    return {
        "apiVersion": "operators.coreos.com/v1alpha1",
        "kind": "ClusterServiceVersion",
        "metadata": {"name": f"{chart['name']}.v{chart['version']}", "annotations": annotations},
        "spec": {
            "displayName": chart["name"],
            "description": DESCRIPTION,
            "version": chart["version"],
            "minKubeVersion": chart["kubeVersion"].removeprefix(">=").removesuffix("-0"),
            "maturity": "alpha",
            "keywords": chart["keywords"],
            "provider": {"name": chart["name"]},
            "installModes": [{"type": mode, "supported": True} for mode in modes],
            "customresourcedefinitions": {"owned": [describe(one) for one in objects if one["kind"] == "CustomResourceDefinition"]},
            "relatedImages": [{"name": "operator", "image": container["image"]}, {"name": "node", "image": node_image}],
            "install": {"strategy": "deployment", "spec": install},
        },
    }


def write(directory: Path, package: str, objects: list[Object]) -> None:
    (directory / "manifests").mkdir(parents=True)
    for one in objects:
        name = f"{one['metadata']['name']}.{one['kind'].lower()}.yaml"
        (directory / "manifests" / name).write_text(yaml.safe_dump(one, sort_keys=False), encoding="utf-8")
    fields = {
        "mediatype": "registry+v1",
        "manifests": "manifests/",
        "metadata": "metadata/",
        "package": package,
        "channels": CHANNEL,
        "channel.default": CHANNEL,
    }
    annotations = {f"operators.operatorframework.io.bundle.{name}.v1": value for name, value in fields.items()}
    (directory / "metadata").mkdir()
    (directory / "metadata/annotations.yaml").write_text(yaml.safe_dump({"annotations": annotations}), encoding="utf-8")
    labels = "".join(f"LABEL {name}={value}\n" for name, value in annotations.items())
    (directory / "Dockerfile").write_text(f"FROM scratch\n{labels}COPY manifests /manifests\nCOPY metadata /metadata\n", encoding="utf-8")


def main() -> None:
    chart_file, example_file, directory = map(Path, sys.argv[1:])
    chart, example = (yaml.safe_load(path.read_bytes()) for path in (chart_file, example_file))
    example["metadata"] = {"name": example["metadata"]["name"]}
    objects = [one for one in yaml.safe_load_all(sys.stdin.buffer) if one]
    for one in objects:
        clean(one["metadata"])
    csv = take_csv(objects, chart, example)
    if unsupported := {one["kind"] for one in objects} - PLAIN_KINDS:
        sys.exit(f"olm.py: the chart contains {', '.join(sorted(unsupported))}: disable that in olm-bundle, or add it to PLAIN_KINDS")
    write(directory, chart["name"], [csv, *objects])


if __name__ == "__main__":
    main()

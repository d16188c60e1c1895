"""manifests.py FILE...: validates the examples in Markdown, text and YAML files against the CRD and chart schemas.

Unknown fields are errors. CEL rules are not evaluated. An example with only `spec` is treated as part of a KvCluster.
"""

import json
import re
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jsonschema
import yaml

ROOT = Path(__file__).resolve().parents[2]
CLUSTER_VALUES = "charts/kvcluster-cluster/values.schema.json"
YAML_BLOCK = re.compile(r"^ *```yaml\n(?P<text>.*?)^ *```", re.MULTILINE | re.DOTALL)
HEREDOC = re.compile(r"-f - <<'?(\w+)'?\n(?P<text>.*?)^ *\1$", re.MULTILINE | re.DOTALL)


def reject_unknown_fields(schema: dict[str, Any]) -> None:
    if "properties" in schema and not schema.get("x-kubernetes-preserve-unknown-fields"):
        schema.setdefault("additionalProperties", False)
    for child in schema.get("properties", {}).values():
        reject_unknown_fields(child)
    if "items" in schema:
        reject_unknown_fields(schema["items"])


def load_schemas() -> dict[str, Any]:
    """Returns the schema of each custom resource by kind, and those of the charts as "values" and "cluster values"."""
    values = json.loads((ROOT / "charts/kvcluster/values.schema.json").read_bytes())
    cluster_values = json.loads((ROOT / CLUSTER_VALUES).read_bytes())
    schemas = {"values": values | {"required": []}, "cluster values": cluster_values | {"required": []}}
    for path in (ROOT / "crds").glob("*.yaml"):
        crd = yaml.safe_load(path.read_bytes())["spec"]
        [version] = crd["versions"]
        schema = version["schema"]["openAPIV3Schema"]
        schema["properties"].update(apiVersion={"const": f"{crd['group']}/{version['name']}"}, kind={}, metadata={"required": ["name"]})
        schema["required"] = ["apiVersion", "metadata", "spec"]
        reject_unknown_fields(schema)
        schemas[crd["names"]["kind"]] = schema
    return schemas


def examples(path: Path) -> Iterator[tuple[int, str]]:
    """Yields the line number and text of each example."""
    text = path.read_text(encoding="utf-8")
    if path.suffix == ".yaml":
        yield 1, text
    for match in (*YAML_BLOCK.finditer(text), *HEREDOC.finditer(text)):
        yield text.count("\n", 0, match.start()) + 1, textwrap.dedent(match["text"])


def violations(document: Any, schema: dict[str, Any]) -> list[str]:
    errors = jsonschema.Draft7Validator(schema).iter_errors(document)
    return [f"{'.'.join(map(str, error.absolute_path)) or 'top level'}: {error.message}" for error in errors]


def problems(document: Any, schemas: dict[str, Any], needs_volume: bool) -> list[str]:
    match document:
        case {"kind": str(kind)} if kind in schemas:
            found = violations(document, schemas[kind])
            if not found and needs_volume and kind == "KvCluster" and "volume" not in document["spec"].get("storage", {}):
                return ["add spec.storage.volume, because a reader who copies this example cannot add it later"]
            return found
        case {"apiVersion": str(version)}:
            return ["unknown kind"] if version.startswith("kvcluster.io") else []
        case {"spec": dict(spec), **rest} if not rest:
            return violations({"shards": 1} | spec, schemas["KvCluster"]["properties"]["spec"])
        case {"env": _}:  # part of an application's container
            return []
        case dict() if document.keys() <= schemas["values"]["properties"].keys():
            return violations(document, schemas["values"])
        case dict() if document.keys() <= schemas["cluster values"]["properties"].keys():
            spec = {"spec": document.pop("spec", {})}
            return violations(document, schemas["cluster values"]) + problems(spec, schemas, needs_volume)
    return ["expected a manifest, a `spec:` fragment or chart values"]


def mismatched_spec_fields(schemas: dict[str, Any]) -> list[str]:
    """Compares the spec fields that the cluster chart accepts with those of the CRD."""
    chart, crd = (schemas[name]["properties"]["spec"]["properties"].keys() for name in ("cluster values", "KvCluster"))
    return [f"{CLUSTER_VALUES}: spec.{name} must be in both this schema and the CRD" for name in sorted(chart ^ crd)]


def main() -> None:
    schemas = load_schemas()
    failures = mismatched_spec_fields(schemas)
    for path in map(Path, sys.argv[1:]):
        for line, text in examples(path):
            try:
                for document in yaml.safe_load_all(text):
                    failures += (f"{path}:{line}: {problem}" for problem in problems(document, schemas, path.suffix != ".yaml"))
            except yaml.YAMLError as error:
                failures.append(f"{path}:{line}: {error}")
    if failures:
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    main()

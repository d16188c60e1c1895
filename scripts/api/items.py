"""Finds the public items of several crates in rustdoc's JSON, through re-exports and aliases."""

from dataclasses import dataclass, field
from typing import Iterable, Iterator

from rustdoc import Json

TYPES = ("struct", "enum", "trait")
# Marks the path of a type that has no public path. Users can still obtain such a type from a
# function or field.
UNNAMED = "::_::"


def variant(value: Json) -> tuple[str, Json]:
    """The name and the content of an enum as serde writes it."""
    name, content = (value, None) if isinstance(value, str) else next(iter(value.items()))
    return name, content


def path_ids(value: Json) -> Iterator[int]:
    """The IDs of all paths in a type, including those in its arguments."""
    if isinstance(value, dict):
        if "id" in value:
            yield value["id"]
        value = list(value.values())
    if isinstance(value, list):
        for each in value:
            yield from path_ids(each)


@dataclass(frozen=True)
class Item:
    """An item at its definition site."""

    crate: str
    id: int
    json: Json = field(compare=False)

    @property
    def name(self) -> str:
        return str(self.json["name"])

    @property
    def kind(self) -> str:
        return variant(self.json["inner"])[0]

    @property
    def is_hidden(self) -> bool:
        return {"other": "#[doc(hidden)]"} in self.json["attrs"]

    @property
    def is_public(self) -> bool:
        """Variants, their fields and the members of traits have no visibility of their own."""
        return self.json["visibility"] in ("public", "default") and not self.is_hidden

    @property
    def inner(self) -> Json:
        return variant(self.json["inner"])[1]


class Items:
    """The items of the crates. `paths` has all public paths; a function and a module can share one."""

    def __init__(self, crates: list[Json]) -> None:
        self.crates = {crate["index"][str(crate["root"])]["name"]: crate for crate in crates}
        self.defined = {
            (tuple(summary["path"]), summary["kind"]): self.local(name, int(id))
            for name, crate in self.crates.items()
            for id, summary in crate["paths"].items()
            if summary["crate_id"] == 0 and id in crate["index"]
        }
        self.paths: dict[str, list[Item]] = {}
        for name, crate in self.crates.items():
            if (root := self.local(name, crate["root"])).is_public:
                self.walk(name, root, ())
        self.names: dict[Item, str] = {}
        # An item is named by its shortest path in its own crate, or else in a crate that re-exports it.
        exports = [(path, item) for path, found in self.paths.items() for item in found]
        for path, item in sorted(exports, key=lambda each: (not each[0].startswith(f"{each[1].crate}::"), each[0].count("::"), each[0])):
            self.names.setdefault(item, path)
        types = [item for item in self.defined.values() if item.kind in TYPES and item.is_public]
        types.sort(key=lambda item: item in self.names)
        for item in types:
            self.paths.setdefault(item.crate + UNNAMED + item.name, []).append(item)
            self.names.setdefault(item, item.crate + UNNAMED + item.name)
        for item in types:  # in case a type has moved to another crate
            for crate in self.crates:
                self.paths.setdefault(crate + UNNAMED + item.name, [item])
        # The trait impls that mention an item. rustdoc lists only those in the item's own crate.
        self.impls: dict[Item, list[Item]] = {}
        for name, crate in self.crates.items():
            for block in (self.local(name, int(id)) for id in crate["index"]):
                if block.kind == "impl" and block.inner["trait"]:
                    for id in path_ids([block.inner["for"], block.inner["trait"]]):
                        if mentioned := self.find(name, id):
                            self.impls.setdefault(self.unalias(mentioned), []).append(block)

    def local(self, crate: str, id: int) -> Item:
        return Item(crate, id, self.crates[crate]["index"][str(id)])

    def find(self, crate: str, id: int | None) -> Item | None:
        """Resolves an ID in this crate's JSON, unless it belongs to a dependency."""
        json = self.crates[crate]["index"].get(str(id))
        if json and json["crate_id"] == 0:
            return Item(crate, json["id"], json)
        summary = self.crates[crate]["paths"].get(str(id))
        return self.defined.get((tuple(summary["path"]), summary["kind"])) if summary else None

    def public(self, crate: str, ids: Iterable[int | None]) -> list[Item]:
        return [item for id in ids if (item := self.find(crate, id)) and item.is_public]

    def unalias(self, item: Item) -> Item:
        """Resolves `type Old = New` or `type Old<T> = New<T>`. Returns any other item unchanged."""
        path = item.inner["type"].get("resolved_path") if item.kind == "type_alias" else None
        if not path:
            return item
        given = path["args"]["angle_bracketed"]["args"] if path["args"] else []
        passed = [argument.get("lifetime") or argument.get("type", {}).get("generic") for argument in given]
        target = self.find(item.crate, path["id"])
        return self.unalias(target) if target and passed == [param["name"] for param in item.inner["generics"]["params"]] else item

    def children(self, parent: Item) -> Iterator[tuple[str, Item]]:
        ids = parent.inner["variants" if parent.kind == "enum" else "items"]
        for child in self.public(parent.crate, ids):
            if child.kind != "use":
                yield child.name, child
                continue
            target = self.find(parent.crate, child.inner["id"])
            if target and target.is_hidden and not child.inner["is_glob"]:
                continue
            if target and child.inner["is_glob"]:
                yield from self.children(target)
            else:
                yield child.inner["name"], target or child

    def walk(self, path: str, item: Item, above: tuple[Item, ...]) -> None:
        self.paths.setdefault(path, []).append(self.unalias(item))
        if item.kind == "module" and item not in above:
            for name, child in self.children(item):
                self.walk(f"{path}::{name}", child, (*above, item))

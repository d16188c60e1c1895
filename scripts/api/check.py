"""Compares the public items of the libraries with those in released.txt, or records them there.

The file lists each public path, followed by the facts about its item, in which `@` stands for the path.
An additional path to the same item is written `path = first path`.
"""

import re
import subprocess
import sys
from pathlib import Path
from typing import Iterator

import rustdoc
from facts import facts
from items import TYPES, UNNAMED, Items

RELEASED = Path(__file__).with_name("released.txt")
PATH = re.compile(r"\w+(?:::\w+)+")


def record(items: Items) -> str:
    """The text of released.txt."""
    entries: dict[str, str] = {}
    pending = {path for path in items.paths if UNNAMED not in path}
    while pending:
        path = pending.pop()
        found = [item for item in items.paths[path] if UNNAMED not in path or items.names[item] == path]
        first = items.names.get(found[0], path)
        if first != path and items.paths[first] == found:
            entries[path] = f"{path} = {first}"
            continue
        known = [re.sub(rf"{path}\b(?!::)", "@", fact) for item in found for fact in facts(items, item)]
        pending |= {used for fact in known for used in PATH.findall(fact) if UNNAMED in used and used not in entries}
        if UNNAMED in path:  # users cannot construct or match it
            known = [fact for fact in known if not fact.startswith(("exhaustive", "variant"))]
        lines = [fact for fact in known if not fact.startswith("impl ")]
        traits = sorted(fact.removeprefix("impl ") for fact in known if fact.startswith("impl "))
        entries[path] = "\n\t".join([path, *lines] + [f"impl {' | '.join(traits)}"] * bool(traits))
    return "".join(f"{entries[path]}\n" for path in sorted(entries))


def parse(text: str) -> dict[str, list[str]]:
    """Parses a record into the facts for each path."""
    entries, further = {}, {}
    for entry in re.split(r"\n(?!\t)", text.strip()):
        head, *lines = entry.split("\n\t")
        path, _, first = head.partition(" = ")
        further[path] = first or path
        entries[path] = [fact for line in lines for fact in line.replace(" | ", "\nimpl ").replace("@", path).splitlines()]
    return {path: entries[first] for path, first in further.items()}


def breaks(released: str, items: Items) -> Iterator[str]:
    """Yields the breaking changes relative to a record."""

    def renamed(path: re.Match[str]) -> str:
        types = [item for item in items.paths.get(path[0], []) if item.kind in TYPES]
        return items.names[types[0]] if types else path[0]

    for path, promised in parse(released).items():
        if path not in items.paths:
            yield f"{path} is gone"
            continue
        kept = {fact for item in items.paths[path] for fact in facts(items, item)}
        yield from (f"{path} no longer has `{fact}`" for fact in promised if PATH.sub(renamed, fact) not in kept)


def newly_exhaustive(released: str, items: Items) -> list[str]:
    """The public types that could never gain a field or variant, except those that were released that way."""

    def is_exhaustive(known: list[str]) -> bool:
        return any(fact.startswith("exhaustive:") for fact in known)

    old = {item for path, promised in parse(released).items() if is_exhaustive(promised) for item in items.paths.get(path, [])}
    new = {item: path for path, found in items.paths.items() if UNNAMED not in path for item in found if item not in old}
    return sorted(path for item, path in new.items() if item.kind in TYPES and is_exhaustive(facts(items, item)))


def main() -> str | None:
    if sys.argv[1:] not in ([], ["--record"]):
        return "usage: scripts/api-check [--record]"
    try:
        items = Items(rustdoc.workspace())
    except subprocess.CalledProcessError as error:
        return f"api-check: nothing was checked, since {' '.join(error.cmd[:3])} failed"
    if sys.argv[1:]:
        RELEASED.write_text(record(items))
        return None
    released = RELEASED.read_text()
    lines = list(breaks(released, items))
    if lines:
        lines.append("api-check: users of the released libraries would break. Re-export what has moved; keep old functions as deprecated.")
    if exhaustive := newly_exhaustive(released, items):
        lines += [f"{path} is a new exhaustive type" for path in exhaustive]
        lines.append("api-check: these types could never grow. Mark them #[non_exhaustive], or #[doc(hidden)] if only our crates use them.")
    return "\n".join(lines) or None


if __name__ == "__main__":
    sys.exit(main())

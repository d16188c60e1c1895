#!/usr/bin/env python3
"""Fails if a module in node-image/src/server depends on a higher one. The doc comment in its mod.rs declares the order.

The check reads the source as text, and relies on rustfmt's layout.
"""

import re
import sys
from pathlib import Path
from typing import Iterator

SERVER = Path(__file__).resolve().parents[2] / "node-image/src/server"
ROOT = SERVER / "mod.rs"
# The lowest module that may access `Server`.
FIRST_WITH_SERVER = "write_log"

COMMENT_OR_LITERAL = re.compile(r'''//[^\n]*|\br(#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.|[^\\'])\'''', re.DOTALL)
USE = re.compile(r"\buse ([^;]+);")
IMPL_SERVER = re.compile(r"^impl (?:\w+ for )?Server \{$.*?^\}", re.DOTALL | re.MULTILINE)


def code_of(file: Path) -> str:
    """The source without comments, literals, visibility paths and inline tests."""
    return COMMENT_OR_LITERAL.sub("", file.read_text()).split("#[cfg(test)]\nmod tests {")[0].replace("pub(in crate::server)", "pub")


def expand(tree: str) -> list[str]:
    """Expands `a::{b, c::{d, e}}` to its paths."""
    while group := re.search(r"([\w:]*)\{([^{}]*)\}", tree):
        paths = ",".join(group[1] + leaf.strip() for leaf in group[2].split(",") if leaf.strip())
        tree = tree[:group.start()] + paths + tree[group.end():]
    return [path.strip() for path in tree.split(",")]


def references(file: Path, code: str) -> Iterator[str]:
    """The direct children of `server` that a file's paths go through."""
    own = ["crate", "server", *(part for part in file.relative_to(SERVER).with_suffix("").parts if part != "mod")]
    imports = [path.split(" as ")[0] for tree in USE.findall(code) for path in expand(tree)]
    for path in imports + re.findall(r"\b(?:crate|super)(?:::\w+)+", USE.sub("", code)):
        parts = path.split("::")
        if levels := parts.count("super"):
            parts = own[:-levels] + parts[levels:]
        if parts[:2] == ["crate", "server"]:
            yield parts[2] if parts[2:] else "self"


def violations() -> Iterator[str]:
    order = re.findall(r"^//! \| `(\w+)` \|", ROOT.read_text(), re.MULTILINE)
    upcalls = set(re.findall(r"`(\w+)`(?!:)", ROOT.read_text().partition("//! - ")[2].partition("\n\n")[0]))
    sources = {file: code_of(file) for file in sorted(SERVER.rglob("*.rs")) if file != ROOT and file.stem != "tests"}
    module = {file: file.relative_to(SERVER).parts[0].removesuffix(".rs") for file in sources}
    if unknown := set(module.values()) ^ set(order):
        yield f"the table of layers and the directory disagree on {', '.join(sorted(unknown))}"
        return

    rank = {name: index for index, name in enumerate(order)}
    # A name that mod.rs imports or re-exports has the rank of the module that defines it.
    for path in (path for tree in USE.findall(code_of(ROOT)) for path in expand(tree)):
        if (source := path.split("::")[0]) in order:
            rank[re.split(r"::| as ", path)[-1]] = order.index(source)
    rank |= {"Server": rank[FIRST_WITH_SERVER], "*": len(order), "self": len(order)}
    blocks = {file: "".join(IMPL_SERVER.findall(code)) for file, code in sources.items()}
    methods = {name: module[file] for file in sources
               for block in IMPL_SERVER.findall(sources[file]) if block.startswith("impl Server")
               for name in re.findall(r"^    \S*(?: \S+)* ?\bfn (\w+)", block, re.MULTILINE)}

    used = set()
    for file, code in sources.items():
        place, own = file.relative_to(SERVER), rank[module[file]]
        for name in sorted(set(references(file, code))):
            if rank.get(name, 0) > own:
                yield f"{place} imports server::{name}, which is in a higher layer"
        calls = re.findall(r"\b(?:self\s*\.(?=\w+\()|Self::)(\w+)", blocks[file])
        calls += re.findall(r"\b(?:server\s*\.(?=\w+\()|Server::)(\w+)", code)
        for name in sorted({name for name in calls if name in methods and rank[methods[name]] > own}):
            used.add(name)
            if name not in upcalls:
                yield f"{place} calls Server::{name} in the higher module {methods[name]}, which is not a listed upward call"
    yield from (f"Server::{name} is listed as an upward call, but no lower module calls it" for name in sorted(upcalls - used))


if __name__ == "__main__":
    found = list(violations())
    sys.exit("\n".join([*found, "lint/layers: see node-image/src/server/mod.rs"]) if found else None)

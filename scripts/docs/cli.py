"""cli.py DIRECTORY: prints the command-line reference, generated from the --help of the binaries in DIRECTORY."""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

BINARIES = ("kubectl-kv", "kv-operator", "kv-backup", "kv-proxy", "kv-node")
INTRODUCTION = """# Command-line reference

`make cli` generates this page from the `--help` output of each binary.
The options of `kv-node` are listed under [Directives](directives.md).
"""


def help_text(binary: Path, subcommand: list[str]) -> str:
    # The environment is not inherited, because --help prints the values of variables such as KV_PASSWORD.
    text = subprocess.check_output([binary, *subcommand, "--help"], env={"NO_COLOR": "1"}, encoding="utf-8")
    if binary.name == "kv-node":
        text = "\n\n".join(paragraph for paragraph in text.split("\n\n") if "\n  port " not in paragraph)
    return "\n".join(line.rstrip() for line in text.strip().splitlines())


def subcommands(text: str) -> list[str]:
    listing = text.partition("\nCommands:\n")[2].partition("\n\n")[0]
    return [name for name in re.findall(r"^  (\S+)", listing, re.MULTILINE) if name != "help"]


def title(binary: str) -> str:
    return binary.replace("kubectl-", "kubectl ")


def sections(binary: Path, subcommand: list[str]) -> Iterator[str]:
    text = help_text(binary, subcommand)
    heading = " ".join(["###" if subcommand else "##", title(binary.name), *subcommand])
    yield f"\n{heading}\n\n```text\n{text}\n```"
    for name in subcommands(text):
        yield from sections(binary, [*subcommand, name])


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    contents = [f"- [{title(name)}](#{name})" for name in BINARIES]
    try:
        body = [section for name in BINARIES for section in sections(Path(sys.argv[1], name).absolute(), [])]
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"cannot read --help: {error}; build the binaries or correct KV_BIN_DIR")
    print(INTRODUCTION, *contents, *body, sep="\n")


if __name__ == "__main__":
    main()

"""Reads and writes the recorded workload. View it with `xzless load.txt.xz`.

A line `[NAME]` begins an application. Each other line is a request, with tabs between its arguments. In an argument,

    %%%%         stands for four digits, which differ in each copy of the application that is replayed;
    #LENGTH.N    as a whole stands for the Nth text of that length.
"""

import functools
import lzma
import random
from pathlib import Path

Request = list[str]

FILE = Path(__file__).with_name("load.txt.xz")
COPY = "%%%%"


@functools.cache
def prose() -> bytes:
    """Made-up words and numbers, some more frequent than others, so that they compress as documents do."""
    chance = random.Random(1)
    words = ["".join(chance.choices("eeettaaooiinnsshrdlcumwfgypb", k=chance.randint(2, 10))) for _ in range(2000)]
    chosen = chance.choices(words, [1 / rank for rank in range(1, len(words) + 1)], k=100_000)
    return " ".join(word if at % 7 else f'","{word}":{chance.randrange(9999)},"' for at, word in enumerate(chosen)).encode()


def text(length: int, number: int) -> bytes:
    start = number * 7919 % (len(prose()) - length)
    return prose()[start:start + length]


def expand(request: Request) -> list[bytes]:
    return [text(*map(int, word[1:].split("."))) if word.startswith("#") else word.encode() for word in request]


def write(applications: dict[str, list[Request]]) -> None:
    with lzma.open(FILE, "wt", preset=6 | lzma.PRESET_EXTREME) as file:
        for name, requests in applications.items():
            print(f"[{name}]", *map("\t".join, requests), sep="\n", file=file)


def read() -> dict[str, list[Request]]:
    applications: dict[str, list[Request]] = {}
    for line in lzma.decompress(FILE.read_bytes()).decode().splitlines():
        if line.startswith("["):
            requests = applications[line[1:-1]] = []
        else:
            requests.append(line.split("\t"))
    return applications

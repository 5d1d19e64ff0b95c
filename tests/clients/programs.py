"""Builds the client programs, and says how to start them."""

import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

SOURCES = Path(__file__).parent


@dataclass(frozen=True)
class Program:
    """Both shell commands run in `directory` of the copy of the sources."""

    directory: str
    build: str
    start: str


def node(name):
    return Program("node", "npm install --silent --no-audit --no-package-lock", f"node {name}.js")


def java(name):
    build = (
        "rm -rf lib classes && mvn -q -B dependency:copy-dependencies -DoutputDirectory=lib && "
        "javac -proc:none -cp 'lib/*' -d classes ../Loops.java *.java"
    )
    # The options keep several JVMs from starving each other on a small machine.
    start = "java -Xmx128m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -cp 'classes:lib/*' app.Main"
    return Program(f"java/{name}", build, start)


def go(name):
    return Program("go", f"go build -mod=mod -buildvcs=false -o bin/ ./{name}", f"bin/{name}")


PYTHON = Program(
    "python", "python3 -m venv venv && venv/bin/pip install -q -r requirements.txt", "venv/bin/python client.py"
)
PROGRAMS = {
    "control": PYTHON,
    "redis-py": PYTHON,
    "ioredis": node("ioredis"),
    "node-redis": node("node-redis"),
    "lettuce": java("lettuce"),
    "jedis": java("jedis"),
    "redisson": java("redisson"),
    "redisson-scripts": java("redisson"),
    "go-redis": go("go-redis"),
    "rueidis": go("rueidis"),
}


def build(names, target):
    """Builds in a copy, so that the package managers write nothing into the source tree."""
    shutil.copytree(SOURCES, target, dirs_exist_ok=True)
    for directory, command in sorted({(PROGRAMS[name].directory, PROGRAMS[name].build) for name in names}):
        print(f"Building in {target / directory}", flush=True)
        subprocess.run(command, shell=True, check=True, cwd=target / directory)

"""Compares the query engine and vector sets of AiKv with those of Redis. `make bench-search` runs this.

The environment names the servers:

  AIKV_PROGRAM            the AiKv binary
  AIKV_REFERENCE          redis-server, version 8 or later
  AIKV_REFERENCE_MODULES  the modules that it loads (redisearch.so and rejson.so), separated by colons

Results are saved in the cache directory. The reference is slow, so its saved results are reused
until `--measure reference` or `--measure both` replaces them.
"""

import argparse
import json
import os
from pathlib import Path

import chart
import report
import text
import vectors
from harness import Server

DOCS = Path(__file__).resolve().parents[2] / "docs"

# A suite has the lists ROWS and WORKLOADS. A workload is a function that takes a new server and the cache
# directory, and returns a dictionary from row names to figures.
SUITES = [vectors, text]


def server_command(side):
    if side == "aikv":
        return [os.path.abspath(os.environ["AIKV_PROGRAM"])]
    command = [os.path.abspath(os.environ["AIKV_REFERENCE"])]
    for module in filter(None, os.environ.get("AIKV_REFERENCE_MODULES", "").split(":")):
        command += ["--loadmodule", os.path.abspath(module)]
    return command


def workload_name(workload):
    return f"{workload.__module__}.{workload.__name__}"


def results_of(side, workload, arguments):
    """Runs `workload` if the arguments ask for that. Otherwise, returns its saved results, if any."""
    name = workload_name(workload)
    path = arguments.cache / f"{name}.{side}.json"
    if arguments.measure == "auto":
        is_due = side == "aikv" or not path.exists()
    else:
        is_due = arguments.measure in (side, "both")
    if is_due and arguments.only in name:
        print(f"Running {name} on {side}", flush=True)
        with Server(server_command(side)) as server:
            path.write_text(json.dumps(workload(server, arguments.cache), indent=1))
    return json.loads(path.read_text()) if path.exists() else {}


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("cache", type=Path, help="directory for the embeddings and the results")
    parser.add_argument("--only", default="", help="run only workloads whose name contains this text")
    parser.add_argument("--measure", choices=["auto", "aikv", "reference", "both", "none"], default="auto")
    parser.add_argument("--write", action="store_true", help="update docs/performance.md and its chart")
    return parser.parse_args()


def main():
    arguments = parse_arguments()
    arguments.cache.mkdir(parents=True, exist_ok=True)
    for suite in SUITES:
        ours, theirs = {}, {}
        for workload in suite.WORKLOADS:
            ours |= results_of("aikv", workload, arguments)
            theirs |= results_of("reference", workload, arguments)
        table = report.format_table(suite.ROWS, ours, theirs)
        print(f"\n{table}\n")
        if arguments.write and ours:
            report.replace_table(DOCS / "performance.md", suite.__name__, table)
            if suite is vectors:
                (DOCS / "performance-recall.svg").write_text(chart.render(vectors.CURVES, ours, theirs))


if __name__ == "__main__":
    main()

"""The workloads for text, tags, numbers and aggregation, on WordNet and on small JSON documents."""

import json
import socket
import time

from dataset import read_synsets
from harness import encode, pairs
from report import Row

GOAL = 0.4
PING_GOAL_MS = 2
# Other processes can only add CPU time, by evicting caches, so a query's figure is its best round.
ROUNDS = 3
JSON_DOCUMENTS = 50_000
JSON_THREADS = 5_000

CREATE = "FT.CREATE text PREFIX 1 d: SCHEMA words TEXT gloss TEXT pos TAG file NUMERIC SORTABLE".split()
CREATE_JSON = (
    "FT.CREATE json ON JSON PREFIX 1 j: SCHEMA $.thread AS thread TAG $.user AS user TAG $.ts AS ts NUMERIC"
).split()


def search(query, *options):
    """Uses the default scorer of Redis 8 on both servers, and disables the time limit of Redis."""
    return ["FT.SEARCH", "text", query, *options, "SCORER", "BM25STD", "TIMEOUT", 0, "DIALECT", 2]


def aggregate(steps):
    return ["FT.AGGREGATE", "text", "*", *steps.split(), "TIMEOUT", 0]


def searches(*queries):
    return [search(query) for query in queries]


ANY_OF_FIVE = searches("water|plant|animal|light|music", "person|city|river|tree|food")
SORT = [search("@pos:{noun}", "SORTBY", "file", direction) for direction in ("ASC", "DESC")]
GROUP = [aggregate("GROUPBY 1 @file REDUCE COUNT 0 AS count")]

# The commands of one round. A search returns the ten best documents and the total.
QUERIES = {
    "Frequent word": 20 * searches("used", "having", "person", "small", "genus", "relating"),
    "Two words": 30 * searches("small tree", "united states", "body water", "musical instrument"),
    "Any of five words": 30 * ANY_OF_FIVE,
    "Three-character prefix": 30 * searches("wat*", "mus*", "ele*", "gra*"),
    "Fuzzy match": 30 * searches("%watter%", "%musik%", "%animl%", "%electrik%"),
    "Tag and range": 40 * searches("@pos:{noun} @file:[5 10]"),
    "SORTBY over 82,000 documents": 10 * SORT,
    "GROUPBY over all documents": 20 * GROUP,
}
HEAVY_QUERIES = {
    "PING during SORTBY and GROUPBY": 60 * (SORT + GROUP),
    "PING during pages of 10,000 documents": 15 * [search("@pos:{noun}", "LIMIT", 0, 10_000)],
    "PING during highlighting of 1,000 documents": 40 * [search("used", "HIGHLIGHT", "LIMIT", 0, 1_000)],
    "PING during a GROUPBY with 103,000 groups": (
        6 * [aggregate("GROUPBY 1 @words REDUCE COUNT 0 AS count SORTBY 2 @count DESC")]
    ),
}

ROWS = [
    Row("HSET of a text document", "µs CPU", max_ratio=GOAL),
    Row("Index size per text document", "bytes", max_ratio=GOAL),
    *(Row(name, "µs CPU", max_ratio=GOAL) for name in QUERIES),
    Row("Save and load a text index", "s CPU"),
    Row("JSON.SET with two tags and a number", "µs CPU", max_ratio=GOAL),
    Row("Index size per JSON document", "bytes"),
    Row("Newest JSON document for a tag", "µs CPU", max_ratio=GOAL),
    Row("PING during the initial scan", "ms, p99", max_value=PING_GOAL_MS),
    *(Row(name, "ms, p99", max_value=PING_GOAL_MS) for name in HEAVY_QUERIES),
]


def text_writes():
    return [
        ["HSET", f"d:{number}", "words", synset.words, "gloss", synset.gloss]
        + ["pos", synset.part_of_speech, "file", synset.file_number]
        for number, synset in enumerate(read_synsets())
    ]


def measure_writes(server, create, writes):
    """Returns the CPU time of an indexed write, and the bytes that the index adds to each document."""
    server.client.pipeline(writes)
    without_index = server.used_memory()
    server.client.call("FLUSHALL", "SYNC")
    server.client.call(*create)
    server.wait_until_idle()
    cpu_us = server.cpu_us_per_command(writes)
    return cpu_us, (server.used_memory() - without_index) / len(writes)


def best_cpu_us(server, commands):
    return min(server.cpu_us_per_command(commands) for _ in range(ROUNDS))


def wordnet(server, _cache):
    cpu_us, size = measure_writes(server, CREATE, text_writes())
    results = {"HSET of a text document": cpu_us, "Index size per text document": size}
    results |= {name: best_cpu_us(server, commands) for name, commands in QUERIES.items()}
    results["Save and load a text index"] = server.restart_cpu_seconds("text")
    return results


def json_documents(server, _cache):
    """Models an agent that stores checkpoints and reads the newest one of a conversation."""
    documents = (
        {"thread": f"t{number % JSON_THREADS}", "user": f"u{number % 7}", "ts": number}
        for number in range(JSON_DOCUMENTS)
    )
    writes = [["JSON.SET", f"j:{document['ts']}", "$", json.dumps(document)] for document in documents]
    cpu_us, size = measure_writes(server, CREATE_JSON, writes)
    newest = [
        ["FT.SEARCH", "json", f"@thread:{{t{thread}}}", "SORTBY", "ts", "DESC", "LIMIT", 0, 1]
        for thread in range(JSON_THREADS)
    ]
    return {
        "JSON.SET with two tags and a number": cpu_us,
        "Index size per JSON document": size,
        "Newest JSON document for a tag": best_cpu_us(server, newest),
    }


def run_without_parsing(server, commands):
    """Discards the replies, because parsing large ones would keep a core from the server or the probe."""
    with socket.create_connection(("127.0.0.1", server.port)) as connection:
        connection.sendall(b"".join(map(encode, [*commands, ["QUIT"]])))
        while connection.recv(1 << 20):
            pass


def latency(server, _cache):
    server.client.pipeline(text_writes())
    with server.ping_p99_ms() as ping:
        server.client.call(*CREATE)
        # The PINGs keep the server from becoming idle, so `wait_until_indexed` might never return.
        while int(pairs(server.client.call("FT.INFO", "text"))["indexing"]):
            time.sleep(0.05)
    results = {"PING during the initial scan": ping.value}
    for name, commands in HEAVY_QUERIES.items():
        with server.ping_p99_ms() as ping:
            run_without_parsing(server, commands)
        results[name] = ping.value
    return results


WORKLOADS = [wordnet, json_documents, latency]

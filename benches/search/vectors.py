"""Workloads for vector fields and vector sets. All searches ask for the 10 nearest vectors by cosine."""

import numpy as np

from dataset import DIMENSIONS, load_embeddings
from report import Row

K = 10
# The search widths at which recall and CPU time are measured.
EF_VALUES = [10, 14, 20, 28, 40, 56, 80, 120, 200]
RECALL_LEVELS = [0.96, 0.99]
# Queries run this many times and the lowest CPU time counts, which removes most noise from other processes.
REPEATS = 3
CURVE_REPEATS = 5
# The number of queries in a workload that reads all vectors.
SCAN_QUERIES = 100
# The number of keys or elements that are changed or deleted.
CHANGES = 2_000
CHURN_VECTORS = 8_000
CHURN_ROUNDS = 5
CHURN_EF = 20

# The keys of the results that hold the points of the chart.
CURVES = ["FT.SEARCH", "VSIM"]

ROWS = [
    Row("HSET into HNSW", "µs CPU", max_ratio=0.3),
    Row("VADD", "µs CPU", max_ratio=0.4),
    Row("FT.SEARCH at recall 0.96", "µs CPU", max_ratio=0.35),
    Row("FT.SEARCH at recall 0.99", "µs CPU", max_ratio=0.35),
    Row("VSIM at recall 0.96", "µs CPU", max_ratio=0.35),
    Row("VSIM at recall 0.99", "µs CPU", max_ratio=0.35),
    Row("VSIM with defaults", "µs CPU", max_ratio=0.2),
    Row("VSIM with defaults, recall", "share"),
    Row("VSIM TRUTH", "µs CPU"),
    Row("FLAT, all vectors", "µs CPU", max_ratio=0.25),
    Row("FLAT, all vectors, recall", "share"),
    Row("FLAT, tag matching 10%", "µs CPU", max_ratio=0.1),
    Row("HNSW, filter matching 50%", "µs CPU", max_ratio=0.15),
    Row("HNSW, filter matching 50%, recall", "share"),
    Row("VSIM, filter matching 1%", "µs CPU", max_ratio=0.1),
    Row("VSIM, filter matching 1%, recall", "share"),
    Row("HSET of an unindexed field", "µs CPU", max_ratio=0.01),
    Row("DEL from HNSW", "µs CPU", max_ratio=0.2),
    Row("VREM", "µs CPU", max_ratio=0.7),
    Row("HNSW index with a tag and a number", "bytes/vector", max_ratio=0.27),
    Row("vector set", "bytes/vector", max_ratio=0.55),
    Row("save and restart with HNSW", "s CPU", max_ratio=0.03),
    Row("PING p99, idle server", "ms"),
    Row("PING p99 during HSET into HNSW", "ms", max_value=2),
    Row("PING p99 during the initial scan of HNSW", "ms", max_value=2),
    Row("PING p99 during FLAT queries", "ms", max_value=2),
    Row("PING p99 during VADD", "ms", max_value=2),
    Row("PING p99 during VSIM TRUTH", "ms", max_value=2),
    Row("recall lost to churn, HNSW", "share", max_value=0.01),
    Row("recall lost to churn, vector set", "share", max_value=0.01),
    Row("memory added by churn, HNSW", "%", max_value=10),
    Row("memory added by churn, vector set", "%", max_value=10),
]


def create_index(server, algorithm):
    vector = ["VECTOR", algorithm, 6, "TYPE", "FLOAT32", "DIM", DIMENSIONS, "DISTANCE_METRIC", "COSINE"]
    server.client.call("FT.CREATE", "idx", "SCHEMA", "v", *vector, "tag", "TAG", "number", "NUMERIC")


def hset_commands(vectors):
    """The key of a vector is its position. One in 10 keys has each tag, and one in 100 each number."""
    return [
        ("HSET", key, "v", vector.tobytes(), "tag", f"t{key % 10}", "number", key % 100)
        for key, vector in enumerate(vectors)
    ]


def vadd_commands(vectors):
    return [("VADD", "set", "FP32", vector.tobytes(), name) for name, vector in enumerate(vectors)]


def knn_commands(queries, condition="*", ef=None):
    text = f"{condition}=>[KNN {K} @v $q{f' EF_RUNTIME {ef}' if ef else ''}]"
    options = ["NOCONTENT", "TIMEOUT", 0, "DIALECT", 2]
    return [("FT.SEARCH", "idx", text, "PARAMS", 2, "q", query.tobytes(), *options) for query in queries]


def vsim_commands(queries, *options):
    return [("VSIM", "set", "FP32", query.tobytes(), *options) for query in queries]


def exact_neighbors(vectors, queries, accepts=lambda positions: positions >= 0):
    """Returns for each query the set of the nearest positions among those that `accepts` selects."""
    positions = np.flatnonzero(accepts(np.arange(len(vectors))))
    nearest = np.argpartition(-queries @ vectors[positions].T, K, axis=1)[:, :K]
    return [set(positions[row].tolist()) for row in nearest]


def found_neighbors(server, commands):
    # The reply of FT.SEARCH starts with the total, which is the only integer.
    replies = server.client.pipeline(commands)
    return [{int(name) for name in reply if isinstance(name, bytes)} for reply in replies]


def recall(server, commands, expected):
    found = found_neighbors(server, commands)
    return sum(len(ours & exact) for ours, exact in zip(found, expected)) / (K * len(commands))


def query_cpu_us(server, commands):
    return min(server.cpu_us_per_command(commands) for _ in range(REPEATS))


def measure_queries(server, name, commands, expected):
    return {name: query_cpu_us(server, commands), f"{name}, recall": recall(server, commands, expected)}


def measure_curve(server, name, commands_for_ef, expected):
    """Measures each EF, and interpolates the CPU time at each recall level that the server reaches."""
    batches = [commands_for_ef(ef) for ef in EF_VALUES]
    recalls = [recall(server, commands, expected) for commands in batches]
    # Each round covers all widths, so that a busy moment on the machine does not distort one of them.
    rounds = [[server.cpu_us_per_command(commands) for commands in batches] for _ in range(CURVE_REPEATS)]
    times = np.min(rounds, axis=0).tolist()
    results = {name: {"recall": recalls, "cpu_us": times}}
    for level in RECALL_LEVELS:
        if level <= max(recalls):
            results[f"{name} at recall {level}"] = float(np.interp(level, recalls, times))
    return results


def write_cpu_us(server, commands):
    """Returns the CPU time per command, including the background work that the commands cause."""
    with server.cpu_us(len(commands)) as cpu:
        server.client.pipeline(commands)
        server.wait_until_idle()
    return cpu.value


def measure_load(server, name, commands):
    """Measures CPU time for most commands and PING for the last ones, because PINGs cost CPU time too."""
    cpu_us = write_cpu_us(server, commands[:-CHANGES])
    with server.ping_p99_ms() as ping:
        server.client.pipeline(commands[-CHANGES:])
    server.wait_until_idle()
    return {name: cpu_us, f"PING p99 during {name}": ping.value}


def changed_positions(vectors):
    return range(0, len(vectors), len(vectors) // CHANGES)


def hnsw(server, cache):
    data, results = load_embeddings(cache), {}
    writes = hset_commands(data.vectors)
    # The keys are written once without an index to find out how much of the memory is theirs.
    server.client.pipeline(writes)
    server.wait_until_idle()
    key_bytes = server.used_memory()
    server.client.call("FLUSHALL", "SYNC")

    create_index(server, "HNSW")
    results |= measure_load(server, "HSET into HNSW", writes)
    results["HNSW index with a tag and a number"] = (server.used_memory() - key_bytes) / len(writes)

    expected = exact_neighbors(data.vectors, data.queries)
    results |= measure_curve(server, "FT.SEARCH", lambda ef: knn_commands(data.queries, ef=ef), expected)
    expected = exact_neighbors(data.vectors, data.queries, lambda positions: positions % 100 < 50)
    filtered = knn_commands(data.queries[:SCAN_QUERIES], "(@number:[0 49])")
    results |= measure_queries(server, "HNSW, filter matching 50%", filtered, expected)

    results["save and restart with HNSW"] = server.restart_cpu_seconds("idx")
    keys = changed_positions(data.vectors)
    results["HSET of an unindexed field"] = write_cpu_us(server, [("HSET", key, "hits", 1) for key in keys])
    results["DEL from HNSW"] = write_cpu_us(server, [("DEL", key) for key in keys])
    return results


def initial_scan(server, cache):
    with server.ping_p99_ms() as idle:
        for _ in range(10):
            server.wait_until_idle()
    server.client.pipeline(hset_commands(load_embeddings(cache).vectors[:CHURN_VECTORS]))
    with server.ping_p99_ms() as ping:
        create_index(server, "HNSW")
        server.wait_until_indexed("idx")
    return {"PING p99, idle server": idle.value, "PING p99 during the initial scan of HNSW": ping.value}


def flat(server, cache):
    data = load_embeddings(cache)
    queries = data.queries[:SCAN_QUERIES]
    create_index(server, "FLAT")
    server.client.pipeline(hset_commands(data.vectors))
    commands = knn_commands(queries)
    results = measure_queries(server, "FLAT, all vectors", commands, exact_neighbors(data.vectors, queries))
    results["FLAT, tag matching 10%"] = query_cpu_us(server, knn_commands(queries, "(@tag:{t3})"))
    with server.ping_p99_ms() as ping:
        server.client.pipeline(knn_commands(data.queries))
    return results | {"PING p99 during FLAT queries": ping.value}


def vector_set(server, cache):
    data, results = load_embeddings(cache), {}
    empty_bytes = server.used_memory()
    results |= measure_load(server, "VADD", vadd_commands(data.vectors))
    results["vector set"] = (server.used_memory() - empty_bytes) / len(data.vectors)

    # A set keeps only 8-bit codes, so recall refers to an exact search of those.
    with server.ping_p99_ms() as ping:
        expected = found_neighbors(server, vsim_commands(data.queries, "TRUTH"))
    results["PING p99 during VSIM TRUTH"] = ping.value
    few_queries = data.queries[:SCAN_QUERIES]
    results["VSIM TRUTH"] = query_cpu_us(server, vsim_commands(few_queries, "TRUTH", "NOTHREAD"))
    # NOTHREAD saves Redis the cost of starting a thread.
    results |= measure_curve(
        server, "VSIM", lambda ef: vsim_commands(data.queries, "EF", ef, "NOTHREAD"), expected
    )
    results |= measure_queries(server, "VSIM with defaults", vsim_commands(data.queries), expected)

    names = range(len(data.vectors))
    server.client.pipeline(("VSETATTR", "set", name, f'{{"number":{name % 100}}}') for name in names)
    options = ["FILTER", ".number == 7", "NOTHREAD"]
    expected = found_neighbors(server, vsim_commands(few_queries, *options, "TRUTH"))
    filtered = vsim_commands(few_queries, *options)
    results |= measure_queries(server, "VSIM, filter matching 1%", filtered, expected)

    removals = [("VREM", "set", name) for name in changed_positions(data.vectors)]
    return results | {"VREM": write_cpu_us(server, removals)}


def measure_churn(server, data, name, prepare, write_commands, queries):
    """Compares a graph whose vectors have all been replaced several times with a new one."""
    starts = range(0, (CHURN_ROUNDS + 1) * CHURN_VECTORS, CHURN_VECTORS)
    generations = [data.vectors[start : start + CHURN_VECTORS] for start in starts]
    expected = exact_neighbors(generations[-1], data.queries)

    def build(generations):
        server.client.call("FLUSHALL", "SYNC")
        server.wait_until_idle()
        empty_bytes = server.used_memory()
        prepare()
        for vectors in generations:
            server.client.pipeline(write_commands(vectors))
        server.wait_until_idle()
        return server.used_memory() - empty_bytes, recall(server, queries, expected)

    new_bytes, new_recall = build(generations[-1:])
    churned_bytes, churned_recall = build(generations)
    return {
        f"recall lost to churn, {name}": new_recall - churned_recall,
        f"memory added by churn, {name}": 100 * (churned_bytes / new_bytes - 1),
    }


def churn(server, cache):
    data = load_embeddings(cache)
    knn, vsim = knn_commands(data.queries, ef=CHURN_EF), vsim_commands(data.queries, "EF", CHURN_EF)
    results = measure_churn(server, data, "HNSW", lambda: create_index(server, "HNSW"), hset_commands, knn)
    return results | measure_churn(server, data, "vector set", lambda: None, vadd_commands, vsim)


WORKLOADS = [hnsw, initial_scan, flat, vector_set, churn]

"""After a power cut, a server must start unaided, with an exact prefix of its writes that has every promised one.

Each scenario appends numbered items to one list. Redis is the control: its failures are only printed, unless it
fails in most states, which would put the test itself in doubt. Run with `make test-power`.
"""

import os
import random
import tempfile
import time
import unittest
import uuid
from pathlib import Path

from disk import Disk
from servers import AIKV, ErrorReply, Server, kill_servers, run, wait_until, with_logs

PROGRAMS = {
    "AiKv": [AIKV, "--engine", "aidb", "--aof-timestamp-enabled", "yes"],
    "Redis": [os.environ["REDIS"], "--appendonly", "yes"],
}
SEED = int(os.environ["AIKV_SEED"])
STATES = int(os.environ["STATES"])


def setUpModule():
    assert os.getpid() == 1, "run this with make test-power, which provides the namespaces"
    assert os.path.exists(os.environ["REDIS"]), "run scripts/install-references redis-8"
    run("ip", "link", "set", "lo", "up")
    print(f"Seed {SEED}", flush=True)


def item(number):
    """Some items span several blocks."""
    return b"%d:" % number + b"x" * (9000 if number % 31 == 0 else 30 + number * 37 % 300)


def reboot(work):
    """Changes the boot ID, from which a node learns that the page cache was lost."""
    boot_id = work / str(uuid.uuid4())
    boot_id.write_text(boot_id.name)
    run("mount", "--bind", boot_id, "/proc/sys/kernel/random/boot_id")


class Writes:
    """The first start of a server, and its writes."""

    replicas = 0

    def __init__(self, program, policy, disk):
        self.program = program
        self.policy = policy
        self.disk = disk
        self.count = 0
        self.client = None

    def start(self):
        self.client = Server(self.disk.root, f"--appendfsync {self.policy}", program=self.program).connect()

    def write(self, transactions):
        for _ in range(transactions):
            self.client("MULTI")
            self.client("RPUSH", "list", item(self.count))
            self.client("RPUSH", "list", item(self.count + 1))
            self.client("EXEC")
            self.count += 2
            if self.policy == "always":
                self.disk.promise(self.count)
            time.sleep(0.01)

    def make_durable(self):
        self.client("WAITAOF", 1, self.replicas, 0)
        self.disk.promise(self.count)

    def record(self):
        self.disk.promise(0)
        self.start()
        for _ in range(3):
            self.write(20 if self.policy == "always" else 120)
            self.make_durable()

    def verify(self, promised):
        self.start()
        items = self.client("LRANGE", "list", 0, -1)
        assert items == [item(number) for number in range(len(items))], "the items are not a prefix"
        assert len(items) % 2 == 0, "half of a transaction is missing"
        assert len(items) >= promised, f"only {len(items)} of {promised} promised items remain"
        self.client("SET", "writable", 1)


class JournalLaps(Writes):
    """Goes around the journal's ring twice, and sends a few batches that are too large for it."""

    def record(self):
        self.start()
        for number in range(50):
            self.client("SET", "filler", b"%02d" % number * (150_000 if number in (2, 47) else 100_000))
            self.write(1)
        assert self.client.info("persistence")["fsync_journal_active"] == "1"


class BesideCache(Writes):
    """Each durable transaction stands between relaxed writes, which must form a prefix too."""

    def start(self):
        super().start()
        self.client("CONFIG", "SET", "cache-databases", 1)

    def write(self, transactions):
        for _ in range(transactions):
            self.client("SELECT", 1)
            self.client("RPUSH", "cached", item(self.count))
            self.client("RPUSH", "cached", item(self.count + 1))
            self.client("SET", "filler", b"y" * (300_000 if self.count % 50 == 24 else 5000))
            self.client("SELECT", 0)
            super().write(1)

    def verify(self, promised):
        super().verify(promised)
        durable_count = self.client("LLEN", "list")
        self.client("SELECT", 1)
        items = self.client("LRANGE", "cached", 0, -1)
        assert items == [item(number) for number in range(len(items))], "the cached items are not a prefix"
        assert len(items) >= durable_count, "a durable write has overtaken a relaxed one"


class LoadedByRedis(Writes):
    """Without the journal, the files that a power cut leaves must also be enough for Redis."""

    def record(self):
        self.program = [*self.program, "--fsync-journal", "no"]
        super().record()

    def verify(self, promised):
        self.program = PROGRAMS["Redis"]
        super().verify(promised)


class CompletedForRedis(Writes):
    """With the journal, they must be enough after one start of AiKv, even if that ends with a kill."""

    def verify(self, promised):
        self.program = PROGRAMS["AiKv"]
        super().verify(promised)
        kill_servers()
        self.program = PROGRAMS["Redis"]
        super().verify(promised)


class Rewrites(Writes):
    def record(self):
        self.start()
        for command in ["BGREWRITEAOF", "BGSAVE", "BGREWRITEAOF"]:
            self.write(3)
            self.make_durable()
            self.client(command)
            while self.client.is_saving():
                self.write(1)
        self.make_durable()


class Resyncs(Writes):
    """First as a former primary, and then as a replica. Each new dataset extends the old one."""

    def start(self):
        super().start()
        # AiKv restarts as a replica, and the check needs a write.
        self.client("REPLICAOF", "NO", "ONE")

    def record(self):
        self.start()
        self.write(5)
        self.make_durable()
        replica = self.client
        for port in [6380, 6381]:
            directory = tempfile.mkdtemp(dir=self.disk.work)
            self.client = Server(directory, "--repl-diskless-sync-delay 0", port, self.program).connect()
            self.client("RPUSH", "list", *map(item, range(self.count)))
            self.write(3)
            replica("REPLICAOF", "127.0.0.1", port)
            wait_until("the resync", lambda: replica.info("replication")["master_link_status"] == "up")
            self.write(2)
            self.client("WAITAOF", 0, 1, 0)
            self.disk.promise(self.count)


class DisklessResyncs(Resyncs):
    def start(self):
        super().start()
        self.client("CONFIG", "SET", "repl-diskless-load", "swapdb")


class ThreeNodes(Writes):
    """Three nodes form a cluster, and lose power together."""

    replicas = 1

    def start(self):
        secret = self.disk.work / "secret"
        secret.touch(0o600)
        secret.write_text("a-secret-for-this-test-cluster-only")
        program = [*self.program, "--cluster-seeds", "127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003"]
        options = f"--cluster-mode ha --cluster-initial-nodes 3 --cluster-secret-file {secret}"
        options += f" --appendfsync {self.policy}"
        nodes = [
            Server(self.disk.root / str(port), f"{options} --service-port {port + 100}", port, program)
            for port in [7001, 7002, 7003]
        ]
        for node in nodes:
            self.client = node.connect(node.port + 100)
        admin = nodes[0].connect()
        wait_until("three voters in both groups", lambda: admin("CLUSTER", "RAFT").count(b"failures_tolerated=1") >= 2)


class RewritesBesideCache(BesideCache, Rewrites):
    pass


class ThreeNodesBesideCache(BesideCache, ThreeNodes):
    pass


def find_failures(scenario_type, program, policy):
    failures = []
    with tempfile.TemporaryDirectory() as work:
        disk = Disk(Path(work))
        scenario = scenario_type(program, policy, disk)
        with disk.recording():
            try:
                scenario.record()
            finally:
                kill_servers()
        reboot(disk.work)
        for promised, state in disk.crash_states(STATES, random.Random(SEED)):
            with state:
                try:
                    scenario.verify(promised)
                except (AssertionError, ErrorReply, OSError) as error:
                    failures.append(with_logs(error))
                finally:
                    kill_servers()
        run("umount", "/proc/sys/kernel/random/boot_id")
    return failures


class PowerCuts(unittest.TestCase):
    def check(self, scenario_type, policy, names=("AiKv", "Redis")):
        failures = {name: find_failures(scenario_type, PROGRAMS[name], policy) for name in names}
        print(*(f"{name} failed in {len(failures[name])} of {STATES}." for name in names), end=" ", flush=True)
        if failures["AiKv"]:
            self.fail(failures["AiKv"][0])
        if len(failures.get("Redis", [])) > STATES * 3 / 4:
            self.fail(f"the control fails: {failures['Redis'][0]}")

    def test_writes_always(self):
        self.check(Writes, "always")

    def test_writes_everysec(self):
        self.check(Writes, "everysec")

    def test_beside_cache_always(self):
        self.check(BesideCache, "always", ["AiKv"])

    def test_rewrites_beside_cache(self):
        self.check(RewritesBesideCache, "always", ["AiKv"])

    def test_three_nodes_beside_cache(self):
        self.check(ThreeNodesBesideCache, "always", ["AiKv"])

    def test_loaded_by_redis_always(self):
        self.check(LoadedByRedis, "always", ["AiKv"])

    def test_completed_for_redis_always(self):
        self.check(CompletedForRedis, "always", ["AiKv"])

    def test_journal_laps_always(self):
        self.check(JournalLaps, "always", ["AiKv"])

    def test_rewrites_always(self):
        self.check(Rewrites, "always")

    def test_rewrites_everysec(self):
        self.check(Rewrites, "everysec")

    def test_resyncs(self):
        self.check(Resyncs, "everysec")

    def test_resyncs_diskless(self):
        self.check(DisklessResyncs, "everysec")

    def test_three_nodes_always(self):
        self.check(ThreeNodes, "always", ["AiKv"])

    def test_three_nodes_everysec(self):
        self.check(ThreeNodes, "everysec", ["AiKv"])

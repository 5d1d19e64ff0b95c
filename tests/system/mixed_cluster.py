"""A cluster on loopback whose nodes each run the last release or this build, for `make test-upgrade`."""

import itertools
import os
import random
import socket
import threading
import time
from pathlib import Path

from servers import AIKV as NEW
from servers import TIMEOUT_S, Client, ErrorReply, Server, run, wait_until

OLD = os.environ["LAST_RELEASE"]
LOGIN = ("admin", "admin-password")

# Below the ephemeral ports, so that no outgoing connection takes the port of a stopped node.
_ports = itertools.count(random.randrange(20000, 30000))


def free_port():
    for port in _ports:
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        return port


def log_in(port, kind=Client):
    client = kind(port)
    client("AUTH", *LOGIN)
    return client


def url(port):
    return f"redis://{':'.join(LOGIN)}@127.0.0.1:{port}"


class Node:
    def __init__(self, directory, is_ha):
        self.directory = directory
        self.port = free_port()
        self.client_port = free_port() if is_ha else self.port
        self.options = f"--cluster-port {free_port()} "
        self.options += f"--service-port {self.client_port} " if is_ha else ""
        self.binary = None
        self.server = None

    def __call__(self, *args):
        """Sends a command to this node itself."""
        return log_in(self.port)(*args)

    def start(self, binary):
        self.directory.mkdir(exist_ok=True)
        self.binary = binary
        self.server = Server(self.directory, self.options, self.port, (binary,))

    def stop(self):
        self.server.process.terminate()
        assert self.server.process.wait(TIMEOUT_S) == 0, self.server.log()
        self.check_log()
        self.server.kill()

    def check_log(self):
        assert "Cannot apply" not in self.server.log(), f"node {self.port} has halted"

    def raft(self, field):
        return log_in(self.port).info("raft")[f"raft_{field}"]

    def is_primary(self):
        return self("ROLE")[0] == b"master"


class Cluster:
    def __init__(self, directory, size, options):
        self.directory = Path(directory)
        self.is_ha = "--cluster-mode ha" in options
        self.nodes = [Node(self.directory / str(index), self.is_ha) for index in range(size)]
        (self.directory / "secret").write_text("a-secret-for-the-nodes-of-this-test")
        self.write_users("first")
        seeds = " ".join(f"127.0.0.1:{node.port}" for node in self.nodes)
        for node in self.nodes:
            node.options += (
                f"{options} --cluster-seeds {seeds} --cluster-initial-nodes {size} --shutdown-on-sigterm failover "
                f"--cluster-secret-file {self.directory}/secret --aclfile {self.directory}/users.acl"
            )
            node.start(OLD)
        self.wait_until_well()

    def write_users(self, reader_password):
        (self.directory / "users.acl").write_text(
            "user default on >default-password ~* &* +@all\n"
            f"user {LOGIN[0]} on >{LOGIN[1]} ~* &* +@all\n"
            f"user reader on >{reader_password} ~* +@read\n"
        )

    def wait_for(self, what, condition):
        """Like `wait_until`, but fails at once if a node has halted."""

        def check():
            for node in self.nodes:
                node.check_log()
            return condition()

        return wait_until(what, check)

    def wait_until_well(self):
        """The gate of a rolling restart, as in the guides."""
        self.wait_for("all nodes", lambda: all(node("PING") for node in self.nodes))
        run(NEW, "status", url(self.nodes[0].port), "--wait", TIMEOUT_S - 10)

    def replace(self, node, binary):
        node.stop()
        node.start(binary)
        self.wait_until_well()

    def shard_of(self, node):
        return [other for other in self.nodes if other.raft("shard") == node.raft("shard")]

    def promote(self, node):
        def has_taken_over():
            if not node.is_primary():
                node("CLUSTER", "FAILOVER")
                time.sleep(0.5)
            return node.is_primary()

        self.wait_for("the failover", has_taken_over)
        self.wait_until_well()

    def call(self, *args):
        """Sends a command with a key to the node that serves it, and repeats it after a failure."""
        ports = itertools.cycle(node.client_port for node in self.nodes)
        return wait_until(args, lambda: [log_in(next(ports))(*args)])[0]


class Writer(threading.Thread):
    """Writes new keys until it is stopped, and counts those that were acknowledged."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.cluster = cluster
        self.count = 0
        self.should_stop = threading.Event()
        self.has_finished = False
        self.start()

    def run(self):
        ports = itertools.cycle(node.client_port for node in self.cluster.nodes)
        client = None
        while not self.should_stop.wait(0.005):
            try:
                client = client or log_in(next(ports))
                # A hundred keys share a slot, so that the connection lasts through several writes.
                client("SET", self.key(self.count), self.count)
                self.count += 1
            except (OSError, ErrorReply):
                client = None
        self.has_finished = True

    @staticmethod
    def key(number):
        return f"written:{{{number // 100}}}:{number}"

    def check(self):
        self.should_stop.set()
        self.join()
        assert self.has_finished and self.count > 100, f"the writer has ended after {self.count} writes"
        for first in range(0, self.count, 100):
            numbers = range(first, min(first + 100, self.count))
            values = self.cluster.call("MGET", *map(self.key, numbers))
            assert values == [b"%d" % number for number in numbers], f"lost a write after {first}: {values}"

"""The three topologies, with the host names, ports and password of the guides, and their faults."""

import os
import signal
import subprocess
import time
from pathlib import Path

from servers import AIKV, Client, ErrorReply, Server, kill_servers, run, wait_until

PASSWORD = "a-long-password"
# Not loopback addresses, which go-redis would replace with the host of a seed.
HOSTS = {"db-1": "10.0.0.1", "db-2": "10.0.0.2", "db-3": "10.0.0.3"}
HA_GUIDE = Path(__file__).resolve().parents[2] / "docs/guides/high-availability.md"
# Long enough for each program to send a write, and shorter than its timeouts.
MUTE_S = 0.7


def set_up_network(work):
    """Needs network and mount namespaces of its own."""
    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", "10.0.0.254/24", "dev", "lo")
    names = {"localhost": "127.0.0.1", os.uname().nodename: "127.0.0.1", "balancer": "10.0.0.100", **HOSTS}
    (work / "hosts").write_text("".join(f"{address} {name}\n" for name, address in names.items()))
    run("mount", "--bind", work / "hosts", "/etc/hosts")
    os.environ["REDISCLI_AUTH"] = PASSWORD


class Node:
    def __init__(self, work, host, port, options):
        self.host, self.port, self.directory = host, port, work / f"{host}-{port}"
        self.options = f"{options} --cluster-port 1{port} --cluster-announce-ip {host}"
        self.options += f" --metrics-host {host} --metrics-port {8379 + port - 7000}"
        self.directory.mkdir()
        self.start()

    def start(self):
        # Real nodes do not share their CPU with the clients.
        self.server = Server(self.directory, self.options, self.port, ("nice", "-n", "-10", AIKV), self.host)

    def __call__(self, *command, port=None):
        client = Client(port or self.port, self.host)
        client("AUTH", PASSWORD)
        return client(*command)

    def is_primary_of(self, key):
        try:
            self("EXISTS", key)
        except ErrorReply:
            return False
        return self("ROLE")[0] == b"master"


class Cluster:
    """Each fault hits the primary of `key`."""

    def __init__(self, work, ports, options):
        addresses = [(host, port) for host in HOSTS.values() for port in ports]
        seeds = ",".join(f"{host}:{port}" for host, port in addresses)
        (work / "secret").touch(0o600)
        (work / "secret").write_text(os.urandom(32).hex())
        options += f" --requirepass {PASSWORD} --cluster-secret-file {work}/secret"
        options += f" --cluster-seeds {seeds} --cluster-initial-nodes {len(addresses)}"
        self.nodes = [Node(work, host, port, options) for host, port in addresses]
        self.settle()

    def close(self):
        kill_servers()

    def settle(self):
        """Waits until the cluster would survive the next fault."""
        run(AIKV, "status", "db-1:7000", "--wait", 100)

    def primary(self, key):
        return wait_until("a primary", lambda: next((n for n in self.nodes if n.is_primary_of(key)), None))

    def fail_over(self, key):
        old = self.primary(key)
        self.request_failover(old)
        wait_until("the failover", lambda: self.primary(key) is not old)

    def crash(self, key):
        """Kills the primary after it has committed writes whose replies were lost. Returns the repair."""
        victim = self.primary(key)
        senders = self.reply_senders(victim)
        # Only packets with data are dropped, so that the resets arrive.
        rules = [f"ip saddr {host} tcp sport {port} tcp flags & psh == psh drop;" for host, port in senders]
        run("nft", "table ip mute { chain input { type filter hook input priority 0; %s }; }" % " ".join(rules))
        time.sleep(MUTE_S)
        victim.server.kill()
        # Otherwise, the kernel would send the replies again.
        for host, port in senders:
            run("ss", "--kill", "--tcp", "state", "connected", "src", f"{host}:{port}")
        run("nft", "delete table ip mute")
        return victim.start

    def freeze(self, key):
        """Stops the primary, whose connections stay open. Returns the repair."""
        process = self.primary(key).server.process
        process.send_signal(signal.SIGSTOP)
        return lambda: process.send_signal(signal.SIGCONT)


class Sentinel(Cluster):
    def __init__(self, work):
        options = "--cluster-mode ha --service-port 6379 --sentinel-port 26379 --sentinel-master-name mymaster"
        super().__init__(work, [7000], options)

    def request_failover(self, primary):
        primary("FAILOVER", port=6379)

    def reply_senders(self, primary):
        """The followers relay the leader's replies."""
        return [(node.host, 6379) for node in self.nodes]


class Balancer(Sentinel):
    """HA mode behind the HAProxy of the guide."""

    def __init__(self, work):
        super().__init__(work)
        listener = HA_GUIDE.read_text().split("```haproxy\n")[1].split("```")[0]
        config = work / "haproxy.cfg"
        config.write_text("global\n    maxconn 1000\n" + listener.replace("bind :", "bind balancer:"))
        self.haproxy = subprocess.Popen(["nice", "-n", "-10", "haproxy", "-db", "-f", config])
        wait_until("HAProxy", lambda: Client(6379, "balancer")("AUTH", PASSWORD))

    def close(self):
        self.haproxy.kill()
        self.haproxy.wait()
        super().close()


class Shards(Cluster):
    def __init__(self, work):
        super().__init__(work, [7000, 7001], "--cluster-mode sharded --cluster-shards 3")

    def request_failover(self, primary):
        role = [b"slave", primary.host.encode(), primary.port]
        next(node for node in self.nodes if node("ROLE")[:3] == role)("CLUSTER", "FAILOVER")

    def reply_senders(self, primary):
        return [(primary.host, primary.port)]


TOPOLOGIES = {"balancer": Balancer, "sentinel": Sentinel, "shards": Shards}

"""Breaks packaging/compose/high-availability.yaml while a client writes through each node.

OLD_IMAGE selects the image that the rolling upgrade starts from. The default is the image under test.
"""

import itertools
import os
import re
import threading

from harness import (
    HOST,
    IMAGE,
    NODE_PORTS,
    ROOT,
    Client,
    ComposeTest,
    ErrorReply,
    compose_command,
    docker,
    run,
    wait_until,
)


class Writer(threading.Thread):
    """Adds unique numbers to a set through one node, and records those that were acknowledged."""

    def __init__(self, node, password):
        super().__init__(daemon=True)
        self.node, self.password, self.acknowledged, self.stopping = node, password, [], threading.Event()

    def run(self):
        numbers = map(str, itertools.count())
        while not self.stopping.wait(0.05):
            try:
                with Client(NODE_PORTS[self.node]) as client:
                    client(f"AUTH {self.password}")
                    while not self.stopping.is_set():
                        number = next(numbers)
                        client(f"SADD {self.node} {number}")
                        self.acknowledged.append(number)
            except (ErrorReply, OSError):
                continue

    def stop(self):
        self.stopping.set()
        self.join()


class Failover(ComposeTest):
    def start_cluster(self, image=IMAGE):
        self.use_shipped_file("high-availability.yaml", NODE_PORTS)
        for service in self.services.values():
            service["image"] = image
        self.up()
        self.container("aikv-1").execute("aikv", "status", "--wait", "60")
        self.network = f"{self.project}_default"
        self.writers = [Writer(node, self.password) for node in NODE_PORTS]
        for writer in self.writers:
            writer.start()
            self.addCleanup(writer.stop)
        self.wait_for_writes()

    def wait_for_writes(self, without=None):
        goals = {writer: len(writer.acknowledged) + 300 for writer in self.writers if writer.node != without}
        for writer, goal in goals.items():
            wait_until(f"writes through {writer.node}", lambda: len(writer.acknowledged) >= goal)

    def leader(self):
        def leaders():
            return [node for node in NODE_PORTS if self.container(node).cli("-p 7000 ROLE").startswith("master")]

        return wait_until("a leader", leaders)[0]

    def address(self, node):
        return self.container(node).inspect()["NetworkSettings"]["Networks"][self.network]["IPAddress"]

    def assert_no_write_is_lost(self):
        """Makes each node the leader in turn, because a follower would relay the reads."""
        self.wait_for_writes()
        for writer in self.writers:
            writer.stop()
        for node in NODE_PORTS:
            server = self.container(node)
            wait_until(
                f"{node} to lead", lambda: server.cli("-p 7000 CLUSTER FAILOVER") and self.leader() == node
            )
            wait_until("three members", lambda: len(server.cli("-p 7000 CLUSTER NODES").splitlines()) == 3)
            for writer in self.writers:
                stored = wait_until("a read", lambda: server.cli(f"-e SMEMBERS {writer.node}")).split()
                self.assertEqual(set(writer.acknowledged) - set(stored), set(), f"lost on {node}")
        print(f"{sum(len(writer.acknowledged) for writer in self.writers)} writes", end=" ", flush=True)

    def test_killed_leader_and_killed_cluster(self):
        self.start_cluster()
        leader = self.leader()
        self.container(leader).kill()
        self.wait_for_writes(without=leader)
        client = ["run", "--rm", f"--network={self.network}", IMAGE, "redis-cli", "-a", self.password]
        wait_until("the shared name", lambda: docker(*client, "-h", "aikv", "SET", "a", "b") == "OK")
        self.up()
        self.wait_for_writes()
        self.compose("kill")
        self.up()
        self.assert_no_write_is_lost()

    def test_disconnected_leader_returns_with_a_new_address(self):
        self.start_cluster()
        leader = self.leader()
        server, address = self.container(leader), self.address(leader)
        docker("network", "disconnect", self.network, server.id)
        self.wait_for_writes(without=leader)
        self.assertRaises(AssertionError, server.cli, "-e SET isolated write")
        self.occupy_addresses(1)
        docker("network", "connect", "--alias", leader, "--alias", "aikv", self.network, server.id)
        self.assertNotEqual(self.address(leader), address)
        self.assert_no_write_is_lost()

    def test_all_nodes_return_with_new_addresses(self):
        self.start_cluster()
        addresses = set(map(self.address, NODE_PORTS))
        self.compose("rm", "--stop", "--force")
        self.occupy_addresses(3)
        self.up()
        self.assertEqual(addresses & set(map(self.address, NODE_PORTS)), set())
        self.assert_no_write_is_lost()

    def test_nodes_return_with_each_others_addresses(self):
        self.start_cluster()
        first, second, third = sorted(NODE_PORTS, key=self.address)
        address = self.address(first)
        self.compose("stop")
        for node in second, third, first:
            docker("start", self.container(node).id)
        self.assertEqual(self.address(second), address)
        self.assert_no_write_is_lost()

    def test_leader_loses_its_volume(self):
        self.start_cluster()
        leader = self.leader()
        docker("rm", "--force", self.container(leader).id)
        docker("volume", "rm", f"{self.project}_data-{leader[-1]}")
        self.occupy_addresses(1)
        self.up()
        self.assert_no_write_is_lost()

    def test_password_is_rotated_as_the_guide_says(self):
        self.start_cluster()
        guide = (ROOT / "docs/guides/containers.md").read_text()
        section = guide.split("### Rotate the password")[1].split("\n#")[0]
        section = section.replace("docker compose", " ".join(compose_command()))
        add, remove = re.findall("```sh\n(.*?)```", section, re.DOTALL)
        project = {"COMPOSE_PROJECT_NAME": self.project, "COMPOSE_FILE": ":".join(self.files)}
        shell = {"cwd": self.directory, "env": {**os.environ, **project, "PUBLISH_ON": HOST}}
        self.assertIn("second-password", self.container("aikv-1").cli("CONFIG SET requirepass other"))

        run("sh", "-c", add, **shell)
        self.wait_for_writes()
        old, self.password = self.password, (self.directory / "secrets/second-password").read_text().strip()
        for writer in self.writers:
            writer.password = self.password
        run("sh", "-c", remove, **shell)
        self.assert_no_write_is_lost()
        for port in NODE_PORTS.values():
            with Client(port) as client:
                self.assertRaisesRegex(ErrorReply, "WRONGPASS", client, f"AUTH {old}")

    def test_rolling_upgrade(self):
        self.start_cluster(os.environ.get("OLD_IMAGE", IMAGE))
        for node in NODE_PORTS:
            old = self.container(node)
            old.stop_cleanly()
            self.wait_for_writes(without=node)
            self.services[node].update(image=IMAGE, labels=["upgraded"])
            self.up(node)
            self.assertNotEqual(self.container(node).id, old.id)
        self.assert_no_write_is_lost()

    def occupy_addresses(self, count):
        """Docker assigns the lowest free address, so these containers get those that nodes have released."""
        for _ in range(count):
            container = docker("run", "-d", f"--network={self.network}", IMAGE, "sleep", "1000")
            self.addCleanup(docker, "rm", "--force", "--volumes", container)

"""The profile `undo` of both Compose files."""

import re

from harness import NODE_PORTS, ComposeTest, docker, wait_until


class Undo(ComposeTest):
    def undo_and_drain(self, file, services):
        self.use_shipped_file(file, services)
        self.up()
        self.addCleanup(docker, "volume", "rm", "--force", f"{self.project}_undo")
        server = self.container(services[0])
        for line in ["SET user 1", "RPUSH queue a b", "FLUSHALL", "RPUSH queue c"]:
            server.cli(f"-e {line}")
        wait_until("the flush in the log", lambda: "FLUSHALL" in server.execute("aikv", "history", "/data"))
        output = self.compose("run", "--rm", "-T", "undo", "--exclude", "queue", "--yes")
        self.assertTrue(output.endswith("Restored 1 key."), output)
        self.assertEqual([server.cli("GET user"), server.cli("LLEN queue")], ["1", "1"])

        printed = re.findall("docker compose run --rm (.*)", output)[-1].split()
        self.addCleanup(docker, "rm", "-fv", self.compose("run", "-d", *printed))
        wait_until("the old jobs", lambda: server.cli("-h recovered LLEN queue") == "2")
        self.assertIn("aof_enabled:1", server.cli("-h recovered INFO persistence"))
        self.assertIn("NOAUTH", server.execute("redis-cli", "-h", "recovered", "PING"))

    def test_one_server(self):
        self.undo_and_drain("standalone.yaml", ["aikv"])

    def test_three_nodes(self):
        self.undo_and_drain("high-availability.yaml", list(NODE_PORTS))

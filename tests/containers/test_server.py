"""One container: its commands, users, limits and shutdown, and packaging/compose/standalone.yaml."""

import hashlib
import http.client
import re
from contextlib import closing

from harness import HOST, IMAGE, ROOT, Client, ComposeTest, Container, ErrorReply, docker, wait_until


def http_status(path):
    with closing(http.client.HTTPConnection(HOST, 8379, timeout=10)) as connection:
        connection.request("GET", path)
        return connection.getresponse().status


def random_bulk_string(number):
    """Returns 4,000 incompressible bytes in RESP encoding, which depend only on `number`."""
    return b"$4000\r\n%b\r\n" % hashlib.shake_128(b"%d" % number).digest(4000)


def write_random_values(numbers):
    request = b"*3\r\n$3\r\nSET\r\n$11\r\nkey:%07d\r\n%b"
    with Client(6379, timeout=60) as client:
        for start in range(0, len(numbers), 100):
            batch = numbers[start : start + 100]
            client.stream.write(b"".join(request % (number, random_bulk_string(number)) for number in batch))
            client.stream.flush()
            assert all(client.read_reply() == "OK" for _ in batch)


def check_random_values(numbers):
    with Client(6379, timeout=60) as client:
        for number in numbers:
            client.stream.write(b"GET key:%07d\r\n" % number)
            client.stream.flush()
            expected, header = random_bulk_string(number), client.stream.readline()
            assert expected.startswith(header), f"key {number}: {header}"
            assert header + client.stream.read(len(expected) - len(header)) == expected, f"key {number}"


class Server(ComposeTest):
    def test_image_is_about_as_small_as_the_one_it_replaces(self):
        # redis:7.0 has 117 MB. JSON, search and the tools may add a tenth.
        self.assertLess(int(docker("image", "inspect", "--format={{.Size}}", IMAGE)), 1.1 * 117_000_000)

    def test_health_check_of_the_alpine_images_passes(self):
        script = "redis-server & timeout 20 sh -c 'until nc -z localhost 6379; do sleep 0.1; done'"
        docker("run", "--rm", IMAGE, "sh", "-c", script)

    def test_version_names_a_commit(self):
        if not (ROOT / ".git").exists():
            self.skipTest("a source archive has no commit")
        self.assertRegex(docker("run", "--rm", IMAGE, "--version"), r"commit (?!0{8})[0-9a-f]{8}")

    def test_standalone_file_survives_stop_and_kill(self):
        self.use_shipped_file("standalone.yaml", ["aikv"])
        for count, stop in enumerate([Container.stop_cleanly, Container.kill, None], 1):
            self.up()
            with Client(6379) as client:
                self.assertRaisesRegex(ErrorReply, "NOAUTH", client, "PING")
                client(f"AUTH {self.password}")
                self.assertEqual(client("INCR starts"), str(count))
                client("WAITAOF 1 0 0")
            if stop:
                stop(self.container("aikv"))
        self.assertEqual((http_status("/health"), http_status("/metrics")), (200, 401))

    def ping_from_other_container(self, *login):
        client = ["run", "--rm", f"--network={self.project}_default", IMAGE, "redis-cli", "-h", "server"]
        return docker(*client, *login, "ping")

    def test_server_without_password_is_reachable_and_warns(self):
        for service in {}, {"command": "valkey-server"}, {"command": "aikv --protected-mode no"}:
            server = self.start(**service)
            self.assertEqual(self.ping_from_other_container(), "PONG", service)
            wait_until("the warning", lambda: re.search("WARN.*No password is set", server.log()))

    def test_command_aikv_refuses_other_containers_until_it_has_a_password(self):
        for service in (
            {"command": "aikv"},
            {"command": "sh -c 'exec aikv'"},
            {"environment": {"AIKV_DEFAULT_PROTECTED_MODE": "yes"}},
        ):
            self.start(**service)
            self.assertRegex(self.ping_from_other_container(), "^DENIED .* -e AIKV_REQUIREPASS=", service)
        self.password = "secret"
        self.start(command="aikv", environment={"AIKV_REQUIREPASS": "secret"})
        self.assertEqual(self.ping_from_other_container("-a", "secret"), "PONG")
        self.assertIn("NOAUTH", self.ping_from_other_container())

    def test_stop_saves_a_snapshot_without_an_aof(self):
        for count in "12":
            server = self.start(command="aikv --appendonly no")
            self.assertEqual((server.cli("INCR starts"), server.info()["aof_enabled"]), (count, "0"))
            server.stop_cleanly()

    def test_history_is_on_except_under_the_name_of_redis(self):
        for command, size in [("aikv", 1 << 30), ("redis-server --appendonly yes", 0)]:
            server = self.start(command=command)
            self.assertEqual(server.cli("CONFIG GET history-max-size").split()[-1], str(size))
            server.stop_cleanly()

    def test_no_history_is_kept_on_tmpfs_under_a_memory_limit(self):
        server = self.start(command="aikv --dir /dev/shm", mem_limit="256m")
        wait_until("the warning", lambda: "Keeping no history" in server.log())

    def overlap(self, **service):
        """Defines the services `old` and `new` on one volume, and starts the first, which saves a key."""
        service = {"image": IMAGE, "healthcheck": {"interval": "1s"}, "volumes": ["data:/data"], **service}
        self.services = {"old": service, "new": service}
        self.up("old")
        old = self.container("old")
        wait_until("the server", lambda: old.cli("SET a saved") == "OK")
        self.assertEqual(old.cli("SAVE"), "OK")
        return old

    def test_container_that_overlaps_its_predecessor_serves_the_saved_data(self):
        running = self.overlap()
        for count, name in enumerate(["new", "old", "new"], 1):
            self.up(name)
            successor = self.container(name)
            wait_until("the data to be loaded", lambda: successor.cli("PING") == "PONG")
            self.assertEqual(successor.cli("GET a"), "saved")
            takeovers = successor.log().count("has taken the lock")
            running.stop_cleanly()
            wait_until("the lock", lambda: successor.log().count("has taken the lock") > takeovers)
            self.assertEqual((successor.cli("INCR starts"), successor.cli("SAVE")), (str(count), "OK"))
            running = successor

    def test_container_that_overlaps_a_predecessor_with_an_aof_is_refused(self):
        for command in "aikv", "redis-server --appendonly yes":
            self.overlap(command=command)
            self.compose("up", "-d", "--no-build", "new")
            new = self.container("new")
            wait_until("the refusal", lambda: new.health() == "exited")
            self.assertIn("strategy: Recreate", new.log())
            self.compose("down", "--volumes")

    def test_backup_is_restored_by_the_commands_of_the_guide(self):
        service = {"command": "aikv", "volumes": ["data:/data", "./backups:/backups"]}
        for value in "old", "new":
            # Each container has another host name.
            server = self.start(hostname=value, **service)
            server.cli(f"SET a {value}")
            server.execute("aikv", "backup", "localhost", "--to", "/backups", "--keep", "1")
        self.assertEqual(len(server.execute("aikv", "backups", "/backups").splitlines()), 1)
        self.compose("down", "--volumes")
        self.compose("run", "--rm", "-T", "server", "aikv", "restore", "/backups")
        server = self.start(**service)
        self.assertEqual((server.server_uid(), server.cli("GET a"), server.cli("SAVE")), (999, "new", "OK"))

    def test_health_check_fails_while_writes_are_rejected(self):
        server = self.start(environment={"AIKV_METRICS_PORT": "9000"})
        server.cli("CONFIG SET min-replicas-to-write 1")
        wait_until("a failed check", lambda: server.health() == "unhealthy")

    def test_root_owned_bind_mount_is_taken_over_except_for_unrelated_files(self):
        server = self.start(command="sh -c 'touch notes; exec aikv'", volumes=["./data:/data"])
        self.assertEqual((server.server_uid(), server.cli("INCR starts")), (0, "1"))
        server = self.start(volumes=["./data:/data"])
        self.assertEqual((server.server_uid(), server.cli("INCR starts")), (999, "2"))
        self.assertEqual(server.execute("find", "-user", "root"), "./notes")

    def test_any_user_with_a_read_only_root_and_no_capabilities(self):
        for uid in 12345, 0:
            server = self.start(user=str(uid), read_only=True, cap_drop=["ALL"], volumes=["data:/data"])
            self.assertEqual(
                (server.server_uid(), server.cli("SET a b"), server.cli("SAVE")), (uid, "OK", "OK")
            )
            server.stop_cleanly()
            self.compose("down", "--volumes")

    def test_cache_saves_under_write_load_in_256_mb(self):
        options = "aikv --protected-mode no --maxmemory 192mb --maxmemory-policy allkeys-lru"
        server = self.start(command=options, mem_limit="256m", memswap_limit="256m")
        # The load runs in a container of its own, so that its memory is not counted.
        benchmark = "redis-benchmark -h server -q -t set -d 1000 -r 400000 -P 16 -n 50000000"
        self.services["load"] = {"image": IMAGE, "command": benchmark}
        self.compose("up", "-d", "load")
        wait_until("evictions", lambda: int(server.info()["evicted_keys"]) > 50_000)
        for _ in range(3):
            before = server.info()
            wait_until("a snapshot to start", lambda: "Background saving" in server.cli("BGSAVE SCHEDULE"))
            wait_until(
                "the snapshot", lambda: server.info()["rdb_last_save_time"] > before["rdb_last_save_time"]
            )
            self.assertGreater(int(server.info()["evicted_keys"]), int(before["evicted_keys"]))
        self.container("load").kill()
        server.stop_cleanly()
        self.assertFalse(server.inspect()["State"]["OOMKilled"])
        self.up("server")
        self.assertGreater(int(server.cli("DBSIZE")), 100_000)

    def test_tier_keeps_1_gb_through_a_snapshot_and_a_restart_in_256_mb(self):
        options = "aikv --protected-mode no --engine aidb --maxmemory 128mb --tier-max-size 4gb --save ''"
        limits = {"mem_limit": "256m", "memswap_limit": "256m"}
        server = self.start(command=options, ports=[f"{HOST}:6379:6379"], volumes=["data:/data"], **limits)
        keys = range(250_000)

        def check_and_stop():
            info = server.info()
            self.assertEqual((info["aof_enabled"], info["tier_write_errors"]), ("1", "0"))
            self.assertGreater(int(info["tier_live_bytes"]), 800_000_000)
            self.assertEqual(server.cli("DBSIZE"), str(len(keys)))
            check_random_values(keys[::50])
            digest = server.cli("DEBUG DIGEST")
            self.assertRegex(digest, "^[0-9a-f]{40}$")
            server.stop_cleanly()
            self.assertFalse(server.inspect()["State"]["OOMKilled"])
            return digest

        write_random_values(keys)
        # BGSAVE is rejected while an automatic AOF rewrite runs.
        wait_until("a snapshot to start", lambda: server.cli("BGSAVE") == "Background saving started")
        check_random_values(keys[1::50])
        wait_until("the snapshot", lambda: server.info()["rdb_bgsave_in_progress"] == "0")
        self.assertEqual(server.info()["rdb_last_bgsave_status"], "ok")
        digest = check_and_stop()
        self.up()
        wait_until("the data to be loaded", lambda: server.cli("PING") == "PONG")
        self.assertEqual(check_and_stop(), digest)

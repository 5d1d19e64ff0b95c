"""Services written for the official Redis image, in which only the image name changes.

REDIS_IMAGE selects another image to migrate from, such as Valkey's.
"""

import os

from harness import IMAGE, ComposeTest

REDIS_IMAGE = os.environ.get(
    "REDIS_IMAGE", "aikv-base/redis" if os.environ.get("BASES") == "local" else "redis:8.2"
)
PING = {"test": ["CMD", "redis-cli", "ping"], "interval": "1s", "retries": 100}


class Migration(ComposeTest):
    def migrate(self, images=(REDIS_IMAGE, IMAGE, REDIS_IMAGE, IMAGE), **service):
        """Runs the service on each image in turn. Each server must have the writes of all earlier ones."""
        for step, image in enumerate(images, 1):
            server = self.start(image=image, healthcheck=PING, **service)
            self.assertEqual("aikv_version" in server.info(), image == IMAGE)
            self.assertEqual(server.cli("RPUSH steps next"), str(step))
            server.cli(f"-n 1 SET session:{step} value EX 100000")
            self.assertIn(f"keys={step},expires={step},", server.info()["db1"])
        return server

    def test_default_command_with_a_volume(self):
        self.migrate((REDIS_IMAGE, IMAGE, REDIS_IMAGE), volumes=["data:/data"])
        # Redis has ignored AiKv's AOF, which is now outdated. The guide describes the way out.
        self.assertRaisesRegex(AssertionError, "two datasets", self.start, volumes=["data:/data"])
        self.compose("run", "--rm", "-T", "server", "--restore", "dump.rdb")
        self.assertEqual(self.start(volumes=["data:/data"]).cli("LLEN steps"), "3")

    def test_aof_in_a_volume(self):
        self.migrate(command="redis-server --appendonly yes", volumes=["data:/data"])

    def test_snapshots_in_a_bind_mount(self):
        server = self.migrate(command="redis-server --save 60 1 --loglevel warning", volumes=["./data:/data"])
        self.assertEqual(server.info()["aof_enabled"], "0")

    def test_mounted_configuration_file(self):
        self.password, path = "secret", "/usr/local/etc/redis/redis.conf"
        lines = [
            "requirepass secret",
            "appendonly yes",
            "dir ./",
            "maxmemory 64m",
            "pidfile /var/run/redis.pid",
        ]
        (self.directory / "redis.conf").write_text("\n".join(lines))
        (self.directory / "redis.conf").chmod(0o644)
        server = self.migrate(
            command=f"redis-server {path}", volumes=[f"./redis.conf:{path}:ro", "./data:/data"]
        )
        self.assertEqual(server.info()["maxmemory"], "64000000")

    def test_shell_command_and_other_working_directory(self):
        self.password = "secret"
        self.migrate(
            command=["sh", "-c", 'exec redis-server --requirepass "$$PASSWORD"'],
            environment={"PASSWORD": "secret"},
            working_dir="/srv",
            volumes=["./data:/srv"],
        )

    def test_valkey_names(self):
        server = self.start(
            command="valkey-server --hz 20",
            user="valkey",
            environment={"VALKEY_EXTRA_FLAGS": "--maxmemory 64m"},
            healthcheck={**PING, "test": "valkey-cli ping | grep PONG"},
        )
        self.assertEqual((server.info()["configured_hz"], server.info()["maxmemory"]), ("20", "64000000"))

    def test_password_variables(self):
        self.password = "secret"
        for command, environment in [
            ("aikv", {"REDIS_PASSWORD": "secret"}),
            ("redis-server", {"REDIS_ARGS": '--save "" --requirepass secret'}),
            ("redis-server --requirepass secret", {"REDIS_PASSWORD": "overridden"}),
            ("redis-server", {"REDIS_PASSWORD_FILE": "/etc/hostname"}),
        ]:
            server = self.start(command=command, environment=environment, hostname="secret")
            self.assertIn("NOAUTH", server.execute("redis-cli", "PING"), environment)
            self.assertNotRegex(server.log(), "WARN.*No password is set")

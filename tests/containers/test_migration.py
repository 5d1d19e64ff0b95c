"""Services written for the official Redis image, in which only the image name changes.

REDIS_IMAGE selects another image to migrate from, such as Valkey's.
"""

from harness import IMAGE, REDIS_IMAGE, ComposeTest, docker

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
        server = self.migrate(volumes=["data:/data"])
        self.assertEqual(server.info()["aof_enabled"], "0")
        self.assertEqual(server.cli("CONFIG GET metrics-port"), "metrics-port\n0")
        self.assertEqual((server.cli("SAVE"), server.execute("stat", "-c", "%a", "dump.rdb")), ("OK", "600"))

    def test_aof_of_aikv_is_continued_until_redis_saves_newer_data(self):
        service = {"volumes": ["data:/data"], "healthcheck": PING}
        for step, command in enumerate(["aikv", "redis-server"], 1):
            server = self.start(command=command, **service)
            self.assertEqual((server.cli("RPUSH steps next"), server.info()["aof_enabled"]), (str(step), "1"))
            server.cli("SAVE" if step == 2 else "WAITAOF 1 0 0")
            server.kill()
        self.assertEqual(self.start(image=REDIS_IMAGE, **service).cli("RPUSH steps next"), "3")
        server = self.start(**service)
        self.assertEqual((server.cli("LLEN steps"), server.info()["aof_enabled"]), ("3", "0"))
        self.assertIn("AOF files in /data/appendonlydir were moved to /data/kept-", server.log())

    def test_snapshot_that_is_copied_into_a_stopped_container_is_loaded(self):
        server, copy = self.start(volumes=["data:/data"]), self.root / "dump.rdb"
        self.assertEqual((server.cli("SET a good"), server.cli("SAVE")), ("OK", "OK"))
        docker("cp", f"{server.id}:/data/dump.rdb", copy)
        server.cli("SET a bad")
        server.stop_cleanly()
        docker("cp", copy, f"{server.id}:/data/dump.rdb")
        self.assertEqual(self.start(volumes=["data:/data"]).cli("GET a"), "good")

    def test_volume_paths_of_other_images_keep_the_data(self):
        for path, has_aof in [("/bitnami/redis/data", "1"), ("/bitnami", "1"), ("/var/lib/redis", "0")]:
            for count in "12":
                server = self.start(volumes=[f"data:{path}"])
                self.assertEqual((server.cli("INCR starts"), server.info()["aof_enabled"]), (count, has_aof))
                self.compose("down")
            self.compose("down", "--volumes")

    def test_tmpfs_and_read_only_mount_do_not_replace_the_volume(self):
        for mounts in (
            {"volumes": ["data:/data"], "tmpfs": ["/var/lib/redis"]},
            {"volumes": ["data:/data", ".:/var/lib/redis:ro"]},
        ):
            for count in "12":
                self.assertEqual(self.start(**mounts).cli("INCR starts"), count)
                self.compose("down")
            self.compose("down", "--volumes")

    def test_role_that_is_meant_for_another_image_is_refused(self):
        environment = {"REDIS_REPLICATION_MODE": "slave"}
        self.assertRaisesRegex(AssertionError, "use --replicaof", self.start, environment=environment)

    def test_operator_that_configures_its_own_image_is_refused(self):
        environment = {"SETUP_MODE": "standalone"}
        self.assertRaisesRegex(AssertionError, "OT-CONTAINER-KIT", self.start, environment=environment)
        self.assertEqual(self.start(command="--hz 20", environment=environment).cli("PING"), "PONG")

    def test_configuration_of_another_image_is_refused_unless_the_command_names_it_or_its_copy(self):
        path = "/opt/bitnami/redis/mounted-etc/redis.conf"
        (self.directory / "redis.conf").write_text("maxmemory 64m")
        (self.directory / "redis.conf").chmod(0o644)
        volumes = [f"./redis.conf:{path}:ro"]
        self.assertRaisesRegex(AssertionError, path, self.start, command="--hz 20", volumes=volumes)
        # Bitnami's chart starts the server in this way.
        script = f"cp {path} /tmp && exec redis-server --port 6379 --include /tmp/redis.conf"
        server = self.start(entrypoint=["bash", "-c", script], user="1001", volumes=volumes)
        self.assertEqual(server.info()["maxmemory"], "64000000")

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
        server.cli("CONFIG SET requirepass secret")
        self.assertEqual(server.execute("env", "VALKEYCLI_AUTH=secret", "valkey-cli", "PING"), "PONG")

    def test_password_variables(self):
        self.password = "secret"
        for command, environment in [
            ("aikv", {"REDIS_PASSWORD": "secret"}),
            ("sh -c 'exec aikv'", {"REDIS_PASSWORD": "secret"}),
            ("valkey-server", {"VALKEY_PASSWORD": "secret"}),
            ("redis-server", {"REDIS_ARGS": '--save "" --requirepass secret'}),
            ("redis-server --requirepass secret", {"REDIS_PASSWORD": "overridden"}),
            ("redis-server", {"REDIS_PASSWORD_FILE": "/etc/hostname"}),
        ]:
            server = self.start(command=command, environment=environment, hostname="secret")
            self.assertIn("NOAUTH", server.execute("redis-cli", "PING"), environment)
            self.assertNotRegex(server.log(), "WARN.*No password is set")
            self.assertIn("The password of the default user comes from", server.log())
        server = self.start(entrypoint="aikv", environment={"REDIS_PASSWORD": "secret"})
        self.assertIn("NOAUTH", server.execute("redis-cli", "PING"))

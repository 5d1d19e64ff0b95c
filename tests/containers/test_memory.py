"""Loads under which the kernel kills a server without the memory guard, and requests that the guard
must not harm, in containers of 256 MiB."""

import contextlib
import os
import socket
from concurrent.futures import ThreadPoolExecutor

from harness import HOST, IMAGE, NODE_PORTS, REDIS_IMAGE, Client, ComposeTest, ErrorReply, wait_until

MIB = 1 << 20
LIMITS = {"mem_limit": "256m", "memswap_limit": "256m"}
# The number of keys that `write_keys` needs for 150 MiB in values of 4,000 bytes.
KEYS_OF_150_MIB = "39000"


def write_keys(client, prefix, value_bytes, total_mib):
    """Writes new keys, and raises the first error."""
    count, value = MIB // 4 // value_bytes, b"$%d\r\n%b\r\n" % (value_bytes, os.urandom(value_bytes))
    for batch in range(4 * total_mib):
        pairs = (b"$9\r\n%c%08d\r\n%b" % (prefix, batch * count + n, value) for n in range(count))
        client.stream.write(b"*%d\r\n$4\r\nMSET\r\n%b" % (2 * count + 1, b"".join(pairs)))
        client.stream.flush()
        client.read_reply()


class Memory(ComposeTest):
    def start_limited(self, options):
        command = f"aikv --protected-mode no {options}"
        return self.start(command=command, ports=[f"{HOST}:6379:6379"], volumes=["data:/data"], **LIMITS)

    def test_growth_without_maxmemory_is_refused_and_survives_a_restart(self):
        server = self.start_limited("--appendonly yes")
        with Client(6379, timeout=60) as client, self.assertRaisesRegex(ErrorReply, "^OOM"):
            write_keys(client, b"a", 4000, 300)
        keys = server.cli("DBSIZE")
        self.assertGreater(int(keys) * 4000, 200 * MIB)
        server.stop_cleanly()
        self.up()
        wait_until("all keys", lambda: server.cli("DBSIZE") == keys)
        with Client(6379, timeout=60) as client:
            self.assertEqual(client("FLUSHALL SYNC"), "OK")
            write_keys(client, b"b", 4000, 50)

    def test_endless_script_of_small_writes_survives_a_restart(self):
        server = self.start_limited("--appendonly yes --auto-aof-rewrite-percentage 0")
        with Client(6379, timeout=60) as client, self.assertRaisesRegex(ErrorReply, "more memory"):
            write_keys(client, b"a", 4000, 150)
            client("EVAL \"for i = 1, 1e9 do redis.call('SET', i, 1) end\" 0")
        wait_until("the undo", lambda: server.cli("DBSIZE") == KEYS_OF_150_MIB)
        server.stop_cleanly()
        self.up()
        wait_until("all keys", lambda: server.cli("DBSIZE") == KEYS_OF_150_MIB)

    def test_index_of_a_full_server_follows_updates_and_survives_a_restart(self):
        server, query = self.start_limited("--appendonly yes"), "FT.SEARCH pages @state:{read} LIMIT 0 0"
        with Client(6379, timeout=60) as client:
            client("FT.CREATE pages PREFIX 1 page: SCHEMA state TAG")
            for page in range(1000):
                client(f"HSET page:{page} state new")
            with self.assertRaisesRegex(ErrorReply, "^OOM"):
                write_keys(client, b"a", 4000, 300)
            client("HSET page:1 state read")
            self.assertEqual(client(query), ["1"])
        server.stop_cleanly()
        self.up()
        wait_until("the index", lambda: server.cli(query) == "1")

    def start_full_cache(self, value_bytes, options=""):
        cache = "--appendonly no --save '' --maxmemory 75% --maxmemory-policy allkeys-lru"
        server = self.start_limited(f"{cache} {options}")
        with Client(6379, timeout=60) as client:
            write_keys(client, b"a", value_bytes, 192)
        return server

    def test_shift_of_value_sizes_causes_no_error_and_no_extra_eviction(self):
        server = self.start_full_cache(400)
        with Client(6379, timeout=60) as client:
            write_keys(client, b"b", 8000, 160)
        self.assertGreater(int(server.info()["used_memory"]), 188 * MIB)

    def test_concurrent_uploads_leave_over_half_of_a_cache(self):
        self.check_uploads(self.start_full_cache(4000))

    def test_io_threads_read_no_more_uploads_than_fit(self):
        self.check_uploads(self.start_full_cache(4000, "--io-threads 2"))

    def check_uploads(self, server):
        keys = int(server.cli("DBSIZE"))
        uploads = [self.enterContext(socket.create_connection((HOST, 6379), 60)) for _ in range(100)]
        for part in [b"*3\r\n$3\r\nSET\r\n$4\r\npage\r\n$2000000\r\n", *[bytes(199_000)] * 10]:
            for upload in uploads:
                with contextlib.suppress(ConnectionError):
                    upload.sendall(part)
            self.assertEqual(server.cli("PING"), "PONG")
        wait_until("disconnections", lambda: server.info()["memory_guard_disconnections"] != "0")
        self.assertGreater(int(server.cli("DBSIZE")), keys / 2)


def encode(*arguments):
    return f"*{len(arguments)}\r\n" + "".join(f"${len(str(it))}\r\n{it}\r\n" for it in arguments)


VALUE = "x" * 4000
# Each returns the requests that create `count` keys.
WRITES = {
    "MSET": lambda count: [encode("MSET", *(word for key in range(count) for word in (key, VALUE)))],
    "EXEC": lambda count: [encode("MULTI"), *(encode("SET", key, VALUE) for key in range(count)), encode("EXEC")],
    "EVAL": lambda count: [encode("EVAL", f"for i = 1, {count} do redis.call('SET', i, ARGV[1]) end", 0, VALUE)],
}
ENDLESS_WRITES = "for i = 1, 1e9 do redis.call('SET', i, ARGV[1]) end"


def overwrite(client, key, value_bytes):
    for _ in range(3):
        client.stream.write(encode("SET", key, "x" * value_bytes).encode())
        client.stream.flush()
        client.read_reply()


class LargeRequests(ComposeTest):
    """Each server holds 150 MiB. Redis is the control for the sizes that must fit."""

    def applied_share(self, client, kind, megabytes):
        count = int(megabytes * 1e6) // len(VALUE)
        requests = WRITES[kind](count)
        client.stream.write("".join(requests).encode())
        client.stream.flush()
        for _ in requests:
            with contextlib.suppress(ErrorReply):
                client.read_reply()
        keys = int(client("DBSIZE"))
        client("FLUSHDB SYNC")
        return keys / count

    def connect(self, port):
        client = self.enterContext(Client(port, timeout=60))
        if self.password:
            client(f"AUTH {self.password}")
        return client

    def check_parallel_writers(self, port):
        writers = [self.connect(port) for _ in range(24)]
        with ThreadPoolExecutor(len(writers)) as pool:
            list(pool.map(lambda writer: overwrite(writer, "page", 1_000_000), writers))

    def check_writers_with_backlog(self, image):
        self.start_standalone(image, "--appendonly no --repl-diskless-sync-delay 0")
        with self.connect(6379) as replica:
            replica.stream.write(b"PSYNC ? -1\r\n")
            replica.stream.flush()
            replica.stream.readline()
        client = self.connect(6379)
        self.assertIn("repl_backlog_active:1", client("INFO replication"))
        write_keys(client, b"a", 4000, 150)
        self.check_parallel_writers(6379)
        return client

    def check(self, port, fitting, excessive=()):
        with self.connect(port) as client:
            write_keys(client, b"a", 4000, 150)
            client("SELECT 1")
            for megabytes in fitting:
                for kind in WRITES:
                    self.assertEqual(self.applied_share(client, kind, megabytes), 1, f"{kind} of {megabytes} MB")
            for _ in range(700):
                client("RPUSH queue" + f" {VALUE}" * 10)
            replies = [client(request) for request in ["MULTI", "LRANGE queue 0 -1", "DEL queue", "EXEC"]]
            self.assertEqual(replies[-1], [[VALUE] * 7000, "1"])
            for megabytes in excessive:
                self.assertEqual([self.applied_share(client, kind, megabytes) for kind in ["MSET", "EXEC"]], [0, 0])

    def check_script_is_undone(self, port, script):
        def key_counts():
            with self.connect(port) as reader:
                return [reader(request) for request in ["DBSIZE", "SELECT 1", "DBSIZE"]]

        with self.connect(port) as client, self.assertRaisesRegex(ErrorReply, "more memory"):
            client("SELECT 1")
            client(f'EVAL "{script}" 0 {VALUE}')
        wait_until("the undo", lambda: key_counts() == [KEYS_OF_150_MIB, "OK", "0"])

    def start_standalone(self, image, options="--appendonly yes --auto-aof-rewrite-percentage 0"):
        command = f"redis-server --protected-mode no --save '' {options}"
        ping = {"test": ["CMD", "redis-cli", "ping"], "interval": "1s"}
        self.start(image=image, command=command, ports=[f"{HOST}:6379:6379"], healthcheck=ping, **LIMITS)

    def test_redis_completes_the_sizes_that_must_fit(self):
        self.start_standalone(REDIS_IMAGE)
        self.check(6379, [0.1, 1, 8])

    def test_standalone_applies_what_fits_and_refuses_the_rest(self):
        self.start_standalone(IMAGE)
        self.check(6379, [0.1, 1, 8, 20], [45])
        self.check_script_is_undone(6379, ENDLESS_WRITES)

    def test_redis_completes_parallel_writes_with_a_backlog(self):
        self.check_writers_with_backlog(REDIS_IMAGE)

    def test_backlog_leaves_room_for_parallel_and_large_writes(self):
        client = self.check_writers_with_backlog(IMAGE)
        overwrite(client, "model", 25 * MIB)

    def test_ha_mode_applies_what_fits_and_loses_no_node(self):
        self.use_shipped_file("high-availability.yaml", NODE_PORTS)
        for service in self.services.values():
            service.update(LIMITS, restart="no")
        self.up()
        self.check(NODE_PORTS["aikv-1"], [0.1, 1, 8], [30])
        self.check_script_is_undone(NODE_PORTS["aikv-1"], ENDLESS_WRITES)
        # Short arguments take more memory in a follower's transaction than in the leader's stream.
        members = "local t = {} for i = 1, 1000 do t[i] = 1 end"
        loop = "while true do redis.call('SADD', 's', unpack(t)) redis.call('DEL', 's') end"
        self.check_script_is_undone(NODE_PORTS["aikv-1"], f"{members} {loop}")
        self.check_parallel_writers(NODE_PORTS["aikv-1"])
        for node in NODE_PORTS:
            wait_until("a current read", lambda: self.container(node).cli("-p 6390 EXISTS a00000000") == "1")
        self.assertEqual([self.container(node).health() for node in NODE_PORTS], ["healthy"] * 3)

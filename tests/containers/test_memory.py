"""Loads under which the kernel kills a server without the memory guard, in a container of 256 MiB."""

import contextlib
import os
import socket

from harness import HOST, Client, ComposeTest, ErrorReply, wait_until

MIB = 1 << 20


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
        limits = {"mem_limit": "256m", "memswap_limit": "256m"}
        return self.start(command=f"aikv {options}", ports=[f"{HOST}:6379:6379"], volumes=["data:/data"], **limits)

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

"""A tour of the persistence on real SMB and NFS mounts, and on ramfs. Run with `make test-vm`."""

import os
import tempfile
import unittest
from pathlib import Path

from servers import AIKV, ErrorReply, Server, kill_servers, run, wait_until, with_logs

# This user does not own the files of an SMB mount, so chmod fails there.
UNPRIVILEGED = ["setpriv", "--reuid=1000", "--regid=1000", "--clear-groups", AIKV]
SMB = "username=guest,password=none,nosharesock,file_mode=0777,dir_mode=0777"


def setUpModule():
    os.umask(0)
    run("./start-file-servers")


class Tour:
    """The tests for each volume. A subclass gives the arguments of `mount`."""

    def setUp(self):
        self.addCleanup(kill_servers)
        self.top = self.mount() / self.id()
        self.top.mkdir()
        self.data = self.top / "data"

    def mount(self):
        target = tempfile.mkdtemp()
        run("mount", *self.volume.split(), target)
        return Path(target)

    def start(self, options="--engine aidb --history-max-size 1gb"):
        kill_servers()
        # On an emulated CPU, warnings about slow commands would bury the cause of a failure.
        options += " --appendfsync always --repl-diskless-sync-delay 0 --slowlog-log-slower-than -1"
        self.client = Server(self.data, options, program=UNPRIVILEGED).connect()

    def assert_saved(self):
        wait_until("the save", lambda: not self.client.is_saving())
        self.assertNotIn("err", self.client.info("persistence").values())

    def copy_live_directory(self):
        run("cp", "-a", self.data, tempfile.mkdtemp())
        run("tar", "-cf", "/tmp/copy.tar", self.data)

    def rewrite_and_kill(self):
        for command in ["BGREWRITEAOF", "BGSAVE", "BGREWRITEAOF"]:
            self.client(command)
            for _ in range(10):
                self.client("INCR", "n")
            self.assert_saved()
        self.start()
        self.assertEqual(self.client("GET", "n"), b"30")
        self.assertEqual(list(self.data.glob("kept-*")), [])

    def back_up_and_restore(self):
        run(*UNPRIVILEGED, "backup", "127.0.0.1", "--to", self.top / "backups")
        self.client("INCR", "n")
        kill_servers()
        run(*UNPRIVILEGED, "restore", self.top / "backups", "--data-dir", self.data)
        self.start()
        self.assertEqual(self.client("GET", "n"), b"30")

    def resync(self):
        Server(tempfile.mkdtemp(), "--repl-diskless-sync-delay 0", 6380).connect()("SET", "n", 100)
        self.client("REPLICAOF", "127.0.0.1", 6380)
        wait_until("the resync", lambda: self.client.info("replication")["master_link_status"] == "up")
        self.assert_saved()
        self.start()
        self.client("REPLICAOF", "NO", "ONE")
        self.assertEqual(self.client("INCR", "n"), 101)

    def use_disk_tier(self):
        self.start("--maxmemory 8mb --tier-max-size 200mb")
        values = [os.urandom(50000) for _ in range(200)]
        for key, value in enumerate(values):
            self.client("SET", key, value)
        self.assertNotEqual(self.client.info("everything")["tier_disk_bytes"], "0")
        self.assertTrue(all(self.client("GET", key) == values[key] for key in range(0, 200, 10)))

    def test_server(self):
        try:
            self.start()
            self.rewrite_and_kill()
            self.copy_live_directory()
            self.back_up_and_restore()
            self.resync()
            self.use_disk_tier()
        except (AssertionError, ErrorReply, OSError) as error:
            self.fail(with_logs(error))

    def test_node(self):
        self.start("--cluster-enabled yes")
        self.client("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        wait_until("the first write", lambda: self.client("SET", "n", 1))
        run("cp", "-a", self.data / "cluster/lock", tempfile.mkdtemp())
        self.start("--cluster-enabled yes")
        self.assertEqual(wait_until("the key", lambda: self.client("GET", "n")), b"1")


class SharedTour(Tour):
    def test_second_host_is_refused(self):
        self.start("--appendonly yes")
        # Like another host, a second mount shares only the locks that reach the file server.
        directory = self.mount() / self.id() / "data"
        second = Server(directory, "--appendonly yes", 6380, UNPRIVILEGED)
        wait_until("the second server", lambda: second.process.poll() or "Ready to accept" in second.log())
        self.assertIn("in use by a running server", second.log())
        self.assertEqual(self.client("INCR", "n"), 1)
        kill_servers()
        self.assertEqual(Server(directory, "--appendonly yes", 6380, UNPRIVILEGED).connect()("GET", "n"), b"1")


class Smb(SharedTour, unittest.TestCase):
    volume = f"-t cifs -o {SMB} //127.0.0.1/share"


class SmbWithLocalLocksAndInodes(Tour, unittest.TestCase):
    volume = f"-t cifs -o {SMB},nobrl,noserverino //127.0.0.1/share"


class Nfs4(SharedTour, unittest.TestCase):
    volume = "-t nfs -o vers=4.1,nosharecache 127.0.0.1:/srv/nfs"


class Nfs3WithLocalLocks(Tour, unittest.TestCase):
    volume = "-t nfs -o vers=3,nolock 127.0.0.1:/srv/nfs"


class RamfsWithoutSize(Tour, unittest.TestCase):
    volume = "-t ramfs ramfs"

"""Tests the artifacts of `make deb dist` in clean containers. Run with `make test-packages`."""

import os
import platform
import re
import shutil
import tempfile
import unittest
from pathlib import Path

from harness import ROOT, debian_with, docker, run, wait_until

BINARY, DIST = (Path(os.environ[name]) for name in ("BINARY", "DIST"))
VERSION = re.search(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.M)[1]
ARCH, CONDA_PLATFORM = {"x86_64": ("amd64", "linux-64"), "aarch64": ("arm64", "linux-aarch64")}[platform.machine()]
NAME = f"aikv-{VERSION}-linux-{ARCH}"
DEB, TARBALL, SYMBOLS = f"aikv_{VERSION}-1_{ARCH}.deb", f"{NAME}.tar.gz", f"{NAME}.debug"

# systemd needs write access to the container's own cgroup, and mount namespaces for the sandbox of the unit.
SYSTEMD_OPTIONS = "--cgroupns=private --cap-add=SYS_ADMIN --security-opt=apparmor=unconfined --tmpfs=/run".split()
BOOT = """
    for path in $(findmnt -lno TARGET -t cgroup,cgroup2); do mount -o remount,bind,rw $path; done
    mount --make-rshared /
    rm -f /usr/sbin/policy-rc.d
    container=docker exec /lib/systemd/systemd
"""


class PackageTest(unittest.TestCase):
    def setUp(self):
        self.work = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.image = debian_with("packages", "adduser dbus logrotate redis-tools systemd")

    def start(self, *arguments):
        container = docker("run", "-d", f"-v={DIST}:/dist:ro", f"-v={self.work}:/test:ro", *arguments)
        self.addCleanup(docker, "rm", "-f", container)
        return container

    def boot(self):
        self.host = self.start("--network=none", *SYSTEMD_OPTIONS, self.image, "sh", "-ec", BOOT)
        self.wait_for_boot()

    def boot_with_redis(self):
        self.image = debian_with("redis-host", "adduser dbus redis-server systemd")
        self.boot()
        # A container may be unable to nest a user namespace. The rest of the unit's sandbox stays.
        self.sh("""
            sed -i /^PrivateUsers=/d /lib/systemd/system/redis-server.service
            systemctl daemon-reload; systemctl reset-failed; systemctl restart redis-server
            redis-cli -e SET key old
        """)

    def reboot(self):
        docker("restart", "-t", "0", self.host)
        self.wait_for_boot()

    def wait_for_boot(self):
        wait_until("systemd", lambda: self.sh("systemctl is-active multi-user.target"))

    def sh(self, script):
        return docker("exec", self.host, "sh", "-ec", script)

    def service(self, name):
        return self.sh(f"systemctl show --value -p {name} aikv")

    def unpack(self):
        run("tar", "-xf", DIST / TARBALL, "-C", self.work)
        return self.work / NAME

    def assert_data_and_configuration(self):
        self.assertEqual(self.sh("redis-cli -p 6400 GET key"), "value")
        self.assertEqual(self.sh("redis-cli -p 6400 CONFIG GET maxclients"), "maxclients\n123")

    def test_data_and_configuration_survive_upgrade_reboot_and_removal(self):
        run(ROOT / "scripts/package", "deb", BINARY, self.work, env={**os.environ, "DEB_REVISION": "2"})
        self.boot()
        self.sh(f"apt-get install -y /dist/{DEB}")
        self.assertEqual(self.sh("stat -c '%U %a' /etc/aikv/config.toml /var/lib/aikv"), "aikv 640\naikv 750")
        self.sh("redis-cli -e SET key value; redis-cli -e CONFIG SET maxclients 123; redis-cli -e CONFIG REWRITE")
        self.sh("sed -i 's/^port = 6379/port = 6400/' /etc/aikv/config.toml")

        # The server listens on the new port only if the upgrade restarts it.
        self.assertIn(") over (", self.sh("apt-get install -y /test/*.deb"))
        self.assert_data_and_configuration()

        self.reboot()
        self.assert_data_and_configuration()

        self.sh("apt-get remove -y aikv; test ! -e /usr/bin/aikv")
        self.assertEqual(self.service("ActiveState"), "inactive")
        self.sh("apt-get install -y /test/*.deb")
        self.assert_data_and_configuration()

        self.sh("apt-get purge -y aikv")
        self.assertEqual(self.sh("find /etc /usr/share /var/lib /var/log -name '*aikv*'"), "")

    def test_disabled_service_stays_disabled(self):
        self.boot()
        self.sh(f"dpkg -i /dist/{DEB}; systemctl disable --now aikv; dpkg -i /dist/{DEB}")
        self.assertEqual([self.service("UnitFileState"), self.service("ActiveState")], ["disabled", "inactive"])

    def test_host_with_redis_migrates_by_the_printed_steps_and_reboots(self):
        self.boot_with_redis()
        steps = re.findall(r"^    (\w.*)", self.sh(f"dpkg -i /dist/{DEB}"), re.M)
        self.sh(f"dpkg -i /dist/{DEB}")
        self.assertEqual([self.service("UnitFileState"), self.service("ActiveState")], ["disabled", "inactive"])
        guide = (ROOT / "docs/guides/migrating-from-redis.md").read_text()
        self.assertIn("\n".join(steps), guide)

        self.sh("\n".join(steps))
        self.assertEqual(self.sh("redis-cli SET key new GET"), "old")
        self.reboot()
        self.assertEqual(self.sh("redis-cli GET key"), "new")
        self.assertEqual(self.service("ActiveState"), "active")
        self.assertEqual(self.sh("systemctl show --value -p ActiveState redis-server"), "inactive")

    def test_binary_runs_under_the_unit_of_redis(self):
        self.boot_with_redis()
        self.sh(f"dpkg -i /dist/{DEB}; cp --remove-destination /usr/bin/aikv /usr/bin/redis-server")
        self.sh("chown root /etc/redis/redis.conf; systemctl restart redis-server")
        for command in ("CONFIG SET appendonly yes", "CONFIG REWRITE", "BGSAVE", "BGREWRITEAOF"):
            self.sh(f"redis-cli -e {command}")
            wait_until(command, lambda: "in_progress:1" not in self.sh("redis-cli INFO persistence"))
        self.assertEqual(self.sh("systemctl show --value -p NRestarts redis-server"), "0")
        self.reboot()
        self.assertIn("aikv_version", self.sh("redis-cli INFO server"))
        self.assertEqual(self.sh("redis-cli GET key"), "old")
        self.assertRegex(self.sh("cat /proc/$(cat /run/redis/redis-server.pid)/status"), r"Seccomp:\s2")

    def test_package_installs_without_systemd(self):
        self.host = self.start("--network=none", debian_with("minimal", "adduser"), "sleep", "infinity")
        self.sh(f"apt-get install -y /dist/{DEB}; runuser -u aikv -- aikv check config /etc/aikv/config.toml")
        self.sh("apt-get purge -y aikv")

    def test_tarball_installs_as_the_guide_says_and_its_log_rotates(self):
        guide = (ROOT / "docs/guides/deployment.md").read_text()
        commands = re.search(r"## Install on other Linux.*?```sh\n(.*?)```", guide, re.S)[1]
        self.boot()
        self.sh(f"tar -xf /dist/{TARBALL}; cd {NAME}; {commands}")
        self.assertEqual(self.sh("redis-cli PING"), "PONG")
        self.sh("logrotate -f /etc/logrotate.d/aikv; test -s /var/log/aikv/aikv.log.1")
        wait_until("the new log", lambda: self.sh("redis-cli SAVE >/dev/null; cat /var/log/aikv/aikv.log"))

    def test_tarball_runs_on_glibc_2_28(self):
        packages, image = self.work / "packages", "aikv-test/glibc-2.28"
        run("micromamba", "create", "-qy", "-p", packages, "-c", "conda-forge", f"sysroot_{CONDA_PLATFORM}=2.28", "libgcc")
        root = self.unpack()
        shutil.copytree(next(packages.glob("*/sysroot/lib64")), root / "lib64", symlinks=True)
        shutil.copy(packages / "lib/libgcc_s.so.1", root / "lib64")
        (root / "lib").symlink_to("lib64")
        docker("build", "-t", image, "-f", "-", root, input="FROM scratch\nCOPY . /")
        self.addCleanup(docker, "rmi", image)
        self.assertIn("version 2.28.", docker("run", "--rm", image, "/lib64/libc.so.6"))
        self.assertIn(VERSION, docker("run", "--rm", image, "./aikv", "--version"))

        server = self.start("--network=none", image, "./aikv")
        cli = ["run", "--rm", f"--network=container:{server}", self.image, "redis-cli", "-e"]
        wait_until("the server", lambda: docker(*cli, "SET", "key", "10.5"))
        # Lua's errors and the arithmetic of INCRBYFLOAT both depend on the C library.
        script = "pcall(error); return redis.call('INCRBYFLOAT', KEYS[1], 0.1)"
        self.assertEqual(docker(*cli, "EVAL", script, "1", "key"), "10.6")
        docker("kill", "--signal=TERM", server)
        self.assertEqual(docker("wait", server), "0")
        docker("start", server)
        self.assertEqual(wait_until("the restart", lambda: docker(*cli, "GET", "key")), "10.6")

    def test_artifacts_share_one_binary_and_have_checksums_licenses_and_symbols(self):
        run("sha256sum", "-c", *(f"{name}.sha256" for name in (DEB, TARBALL, SYMBOLS)), cwd=DIST)
        run("dpkg-deb", "-x", DIST / DEB, self.work)
        binary = self.unpack() / "aikv"
        run("cmp", binary, self.work / "usr/bin/aikv")
        self.assertNotRegex(run("readelf", "-SdW", binary), r"\.symtab|\.debug_info|RPATH|RUNPATH")
        for directory in (binary.parent, self.work / "usr/share/doc/aikv"):
            for pattern in ("lua/LICENSE", "tikv-*/jemalloc/COPYING", "ring-*/LICENSE-BoringSSL", "rust-std/*"):
                self.assertTrue(list(directory.glob(f"third-party-licenses/{pattern}")), pattern)

        # addr2line follows the binary's link to its symbols only if their checksum matches.
        shutil.copy(DIST / SYMBOLS, binary.parent)
        address = re.search(r"^(\w+) \w aikv::main$", run("nm", "-C", DIST / SYMBOLS), re.M)[1]
        self.assertIn(".rs:", run("addr2line", "-ie", binary, address))

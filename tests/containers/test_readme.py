"""Runs the README's commands on the last commit, as an ordinary user who has only the README's prerequisites.

Run with `make test-readme`. The container uses this machine's Rust toolchain and CA certificates, and downloads and
compiles everything else.
"""

import subprocess
import tempfile
import unittest

from harness import ROOT, debian_with, docker, run

START, TEST = "make && ./aikv", "make test"
CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"
TIMEOUT_SECONDS = 2 * 3600
# The container has no Redis client. The server keeps running during the tests, as it would for a reader.
SESSION = rf"""
    export PATH=/opt/rust/bin:$PATH
    mkdir aikv; cd aikv; tar -xf /source.tar
    ({START}) &
    request() (exec 3<>/dev/tcp/127.0.0.1/$1 && printf "$2\r\n\r\n" >&3 && head -1 <&3) 2>/dev/null
    until [[ $(request 6379 'SET greeting hello') == +OK* ]]; do kill -0 $!; sleep 1; done
    request 8379 'GET / HTTP/1.1\r\nHost: 127.0.0.1' | grep ' 200 '
    echo "'{START}' served after $SECONDS s"; SECONDS=0
    {TEST}
    echo "'{TEST}' passed after $SECONDS s"
    request 6379 SHUTDOWN
    wait $!
"""


class ReadmeTest(unittest.TestCase):
    def test_commands_work_with_only_the_stated_prerequisites(self):
        for command in (START, TEST):
            self.assertIn(f"\n{command}", (ROOT / "README.md").read_text())
        image = debian_with("readme", "gcc libc6-dev make")
        mounts = [f"-v={run('rustc', '--print', 'sysroot')}:/opt/rust:ro", f"-v={CERTIFICATES}:{CERTIFICATES}:ro"]
        # Volumes are ordinary file systems, whatever the storage driver.
        container = docker("run", "-d", "--init", *mounts, "-v=/home", "-v=/tmp", image, "sleep", str(TIMEOUT_SECONDS))
        self.addCleanup(docker, "rm", "-fv", container)
        with tempfile.NamedTemporaryFile() as archive:
            run("git", "archive", "-o", archive.name, "HEAD", cwd=ROOT)
            docker("cp", archive.name, f"{container}:/source.tar")
        docker("exec", container, "sh", "-ec", "useradd -m reader; chown reader /source.tar")
        session = subprocess.run(["docker", "exec", "-u=reader", "-w=/home/reader", container, "bash", "-ec", SESSION])
        self.assertEqual(session.returncode, 0, "see the output above")

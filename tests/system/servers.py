"""Starts servers and talks to them, for `make test-power`, `test-vm` and `test-clients`. Each has its own network."""

import os
import signal
import socket
import subprocess
import tempfile
import time

AIKV = os.environ["AIKV"]
TIMEOUT_S = 120


class ErrorReply(Exception):
    pass


def run(*command):
    """Returns the output of a command that must succeed."""
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout.strip()


def wait_until(what, condition):
    """Returns the first true result of `condition`. Failed requests count as false."""
    deadline = time.monotonic() + TIMEOUT_S
    last_error = None
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except (OSError, ErrorReply) as error:
            last_error = error
        time.sleep(0.05)
    raise AssertionError(f"timed out waiting for {what}; last error: {last_error}")


class Client:
    def __init__(self, port, host="127.0.0.1"):
        self.socket = socket.socket()
        self.socket.settimeout(TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        self.socket.connect((host, port))

    def __del__(self):
        self.input.close()
        self.socket.close()

    def __call__(self, *args):
        self.send(*args)
        return self.read()

    def send(self, *args):
        words = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in args]
        self.socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words))

    def read(self):
        line = self.input.readline()
        if not line:
            raise ConnectionError("the server has closed the connection")
        kind, text = line[:1], line[1:-2]
        if kind == b"-":
            raise ErrorReply(text.decode())
        if kind == b"$":
            return None if text == b"-1" else self.input.read(int(text) + 2)[:-2]
        if kind == b"*":
            return [self.read() for _ in range(int(text))]
        return int(text) if kind == b":" else text

    def info(self, section):
        return dict(line.split(":", 1) for line in self("INFO", section).decode().splitlines() if ":" in line)

    def is_saving(self):
        info = self.info("persistence")
        return "1" in (info["rdb_bgsave_in_progress"], info["aof_rewrite_in_progress"], info["aof_rewrite_scheduled"])


class Server:
    """A server process. `program` is a list, which can start with a wrapper."""

    running = []

    def __init__(self, directory, options, port=6379, program=(AIKV,), host="127.0.0.1"):
        self.host = host
        self.port = port
        self.output = tempfile.TemporaryFile()
        command = [*program, "--port", str(port), "--bind", host, "--dir", directory, *options.split()]
        self.process = subprocess.Popen(command, stdout=self.output, stderr=self.output, start_new_session=True)
        Server.running.append(self)

    def log(self):
        return os.pread(self.output.fileno(), 1 << 20, 0).decode(errors="replace")

    def connect(self, port=None):
        """Waits until the server has loaded its data."""

        def try_connect():
            assert self.process.poll() is None, f"the server has exited:\n{self.log()}"
            client = Client(port or self.port, self.host)
            client("DBSIZE")
            return client

        return wait_until("the server", try_connect)

    def kill(self):
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        self.output.close()
        Server.running.remove(self)


def kill_servers():
    while Server.running:
        Server.running[-1].kill()


def with_logs(error):
    """Returns the text of a failure, with the end of each server's log."""
    return "\n\n".join([repr(error), *(server.log()[-3000:] for server in Server.running)])

"""What all workloads share: a pipelining client, server control, CPU time and a latency probe."""

import contextlib
import multiprocessing
import socket
import subprocess
import tempfile
import time
from dataclasses import dataclass

PIPELINE = 50
START_TIMEOUT_S = 600
PING_INTERVAL_S = 0.001


class ReplyError(Exception):
    """The server replied with an error."""


def encode(command):
    """Encodes a sequence of bytes, strings and numbers as a RESP request."""
    arguments = [item if isinstance(item, bytes) else str(item).encode() for item in command]
    return b"*%d\r\n" % len(arguments) + b"".join(b"$%d\r\n%s\r\n" % (len(item), item) for item in arguments)


def pairs(reply):
    """Converts a flat list of names and values to a dictionary."""
    return {name.decode(): value for name, value in zip(reply[::2], reply[1::2])}


class Client:
    """A RESP2 connection. Strings are returned as bytes, and an error reply raises `ReplyError`."""

    def __init__(self, port):
        self._socket = socket.create_connection(("127.0.0.1", port))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._input = self._socket.makefile("rb")

    def call(self, *command):
        self._socket.sendall(encode(command))
        return self._read_reply()

    def pipeline(self, commands, depth=PIPELINE):
        """Sends `depth` commands at a time and returns all replies."""
        commands = list(commands)
        replies = []
        for start in range(0, len(commands), depth):
            batch = commands[start : start + depth]
            self._socket.sendall(b"".join(map(encode, batch)))
            replies.extend(self._read_reply() for _ in batch)
        return replies

    def _read_reply(self):
        line = self._input.readline()
        if not line:
            raise ConnectionError("The server closed the connection")
        kind, text = line[:1], line[1:-2]
        if kind == b"-":
            raise ReplyError(text.decode())
        if kind == b"+":
            return text
        number = int(text)
        if kind == b":":
            return number
        if number < 0:
            return None
        if kind == b"$":
            return self._input.read(number + 2)[:-2]
        return [self._read_reply() for _ in range(number)]


@dataclass
class Measurement:
    """The result of a `with` block. The value is set when the block ends."""

    value: float = 0.0


class Server:
    """A server process with a temporary directory and no automatic persistence. Use it in a `with` block."""

    def __init__(self, command):
        self._command = command
        self._directory = tempfile.TemporaryDirectory(prefix="aikv-bench-")
        self._process = None
        self.port = None
        self.client = None

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.kill()
        self._directory.cleanup()

    def start(self):
        """Starts the process and waits until it has loaded its RDB file, if there is one."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.port = listener.getsockname()[1]
        options = ["--port", str(self.port), "--save", "", "--appendonly", "no"]
        self._process = subprocess.Popen(
            self._command + options, cwd=self._directory.name, stdout=subprocess.DEVNULL
        )
        deadline = time.monotonic() + START_TIMEOUT_S
        while self._process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(ConnectionError, ReplyError):
                self.client = Client(self.port)
                self.client.call("DBSIZE")
                return
            time.sleep(0.02)
        self.kill()
        raise RuntimeError(f"Failed to start {' '.join(self._command)}")

    def kill(self):
        self._process.kill()
        self._process.wait()

    def cpu_seconds(self):
        """Returns the CPU time of all threads, including those that have exited."""
        # This is the clock ID that clock_getcpuclockid(3) returns on Linux. Python has no binding for it.
        return time.clock_gettime(~self._process.pid << 3 | 2)

    @contextlib.contextmanager
    def cpu_us(self, operations):
        """Measures the server's CPU time during the block, in microseconds per operation."""
        measurement = Measurement()
        before = self.cpu_seconds()
        yield measurement
        measurement.value = (self.cpu_seconds() - before) * 1e6 / operations

    def cpu_us_per_command(self, commands):
        """Pipelines the list `commands` and returns the CPU time per command in microseconds."""
        with self.cpu_us(len(commands)) as cpu:
            self.client.pipeline(commands)
        return cpu.value

    def wait_until_idle(self):
        """Waits until the server uses under 30% of a core. Background work uses more, the PING probe less."""
        while True:
            before = self.cpu_seconds()
            time.sleep(0.2)
            if self.cpu_seconds() - before < 0.06:
                return

    def wait_until_indexed(self, index):
        """Waits for the initial scan of `index` and for any background work that follows it."""
        while int(pairs(self.client.call("FT.INFO", index))["indexing"]):
            time.sleep(0.05)
        self.wait_until_idle()

    def restart_cpu_seconds(self, index):
        """Returns the CPU time needed to save, start again and have `index` complete."""
        before = self.cpu_seconds()
        self.client.call("SAVE")
        saving = self.cpu_seconds() - before
        self.kill()
        self.start()
        self.wait_until_indexed(index)
        return saving + self.cpu_seconds()

    def used_memory(self):
        lines = self.client.call("INFO", "memory").decode().splitlines()
        return next(int(line.split(":")[1]) for line in lines if line.startswith("used_memory:"))

    @contextlib.contextmanager
    def ping_p99_ms(self):
        """Measures the 99th percentile of PING latency on a second connection during the block."""
        # The probe is a process, because a thread would also measure waits for Python's interpreter lock.
        ours, theirs = multiprocessing.Pipe()
        probe = multiprocessing.Process(target=_probe_latency, args=(self.port, theirs), daemon=True)
        probe.start()
        ours.recv()
        measurement = Measurement()
        yield measurement
        ours.send("stop")
        latencies = sorted(ours.recv())
        probe.join()
        measurement.value = latencies[len(latencies) * 99 // 100] * 1e3


def _probe_latency(port, pipe):
    """Sends PINGs until a message arrives on `pipe`, and then sends back their latencies in seconds."""
    client = Client(port)
    latencies = []
    pipe.send("ready")
    while not (latencies and pipe.poll(PING_INTERVAL_S)):
        start = time.perf_counter()
        client.call("PING")
        latencies.append(time.perf_counter() - start)
    pipe.send(latencies)

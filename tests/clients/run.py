"""Runs the settings of docs/guides/clients.md through faults. Run with `make test-clients`.

usage: run.py BUILD_DIRECTORY [PROGRAM...] [TOPOLOGY...]

A program reads NAME, TOPOLOGY and KEYS from its environment. For each key, it sends `RPUSH KEY NUMBER` with rising
numbers and no retries of its own, and prints `ok KEY NUMBER` or `err KEY NUMBER MESSAGE`. The lines between
`guide: begin` and `guide: end` are those of its page, which tests/in_process/client_pages.rs checks.
"""

import collections
import os
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from clusters import TOPOLOGIES, set_up_network
from programs import PROGRAMS, build
from servers import wait_until, with_logs

RECOVERY_S = 20
# Each of three shards has one of these hash tags.
TAGS = ["{a}", "{b}", "{c}"]
# redis-py with its defaults, behind the balancer. Unless it repeats a write, the crash proves nothing.
CONTROL = "control"
# The exceptions that the pages state.
MAY_REPEAT = {"redisson-scripts"}

Write = collections.namedtuple("Write", "key number time")


class Application:
    """A running program, and what it has reported."""

    def __init__(self, name, topology, target):
        self.name, self.errors, self.failures = name, [], []
        self.successes = {f"{name}:{tag}": [] for tag in TAGS}
        self.log = target / f"{name}-{topology}.log"
        self.process = subprocess.Popen(
            f"exec {PROGRAMS[name].start}",
            shell=True,
            cwd=target / PROGRAMS[name].directory,
            env=dict(os.environ, NAME=name, TOPOLOGY=topology, KEYS=" ".join(self.successes)),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.reader = threading.Thread(target=self.read, daemon=True)
        self.reader.start()
        wait_until(f"a write in {self.log}", lambda: self.has_worked_since(0) or self.process.poll() is not None)
        assert self.process.poll() is None, f"{name} has exited; see {self.log}"

    def read(self):
        with self.log.open("w", buffering=1) as log:
            for line in self.process.stdout:
                match line.split():
                    case ["ok", key, number]:
                        self.successes[key].append(Write(key, int(number), time.monotonic()))
                        continue
                    case ["err", key, number, *_]:
                        self.errors.append(Write(key, int(number), time.monotonic()))
                log.write(line)

    def stop(self):
        self.process.kill()
        self.process.wait()
        self.reader.join()

    def has_worked_since(self, moment):
        return all(row and row[-1].time > moment for row in self.successes.values())

    def longest_pause(self, since):
        """Returns the longest time in which a key had no success, including a pause that has not ended."""
        pauses = []
        for row in self.successes.values():
            times = [since, *(success.time for success in row if success.time > since), time.monotonic()]
            pauses += [later - earlier for earlier, later in zip(times, times[1:])]
        return max(pauses)

    def check_writes(self, cluster):
        """Returns the number of writes that ran although their reply was lost."""
        acknowledged = lost = repeated = unanswered = 0
        for key, row in self.successes.items():
            stored = [int(number) for number in cluster.primary(key)("LRANGE", key, 0, -1)]
            acknowledged += len(row)
            lost += len({success.number for success in row} - set(stored))
            repeated += len(stored) - len(set(stored))
            unanswered += len({error.number for error in self.errors if error.key == key} & set(stored))
        counts = f"{lost} lost, {repeated} repeated, {unanswered} ran despite an error"
        print(f"  {self.name:17}{acknowledged:6} acknowledged, {counts}")
        if lost:
            self.failures.append(f"lost {lost} writes")
        if self.name == CONTROL:
            if not repeated:
                self.failures.append("repeated no write, so the test cannot detect repeats")
        elif repeated and self.name not in MAY_REPEAT:
            self.failures.append(f"repeated {repeated} writes")
        return unanswered + repeated


def await_recovery(applications, event, began):
    """Fails each application that does not work again within RECOVERY_S of `began`."""
    # Replies from before the event may still arrive, and Sentinel clients react a second after it.
    moment = time.monotonic() + 3
    while time.monotonic() < began + RECOVERY_S and not all(a.has_worked_since(moment) for a in applications):
        time.sleep(0.1)
    for application in applications:
        if not application.has_worked_since(moment):
            application.failures.append(f"had not recovered {RECOVERY_S} seconds after the {event}")


def run_faults(cluster, applications):
    faults = {"planned failover": cluster.fail_over, "crash": cluster.crash, "freeze": cluster.freeze}
    for (fault, inject), tag in zip(faults.items(), TAGS):
        began = time.monotonic()
        repair = inject(tag)
        await_recovery(applications, fault, began)
        print(f"  {fault}:")
        for application in applications:
            errors = sum(error.time > began for error in application.errors)
            print(f"    {application.name:17}paused {application.longest_pause(began):4.1f} s, {errors} errors")
        if repair:
            repair()
        cluster.settle()
        await_recovery(applications, f"end of the {fault}", time.monotonic())


def run_topology(topology, names, target, work):
    """Returns the failures."""
    print(f"{topology}:")
    work.mkdir()
    cluster = TOPOLOGIES[topology](work)
    names = [name for name in names if name != CONTROL or topology == "balancer"]
    applications = [Application(name, topology, target) for name in names]
    run_faults(cluster, applications)
    for application in applications:
        application.stop()
    lost_replies = sum(application.check_writes(cluster) for application in applications)
    assert lost_replies, "the faults lost no reply, so no program could have repeated a write"
    cluster.close()
    return [f"{a.name} on {topology} {failure}; see {a.log}" for a in applications for failure in a.failures]


def main(directory, *selected):
    if unknown := set(selected) - {*PROGRAMS, *TOPOLOGIES}:
        sys.exit(f"Unknown: {' '.join(unknown)}. Choose from: {' '.join([*PROGRAMS, *TOPOLOGIES])}")
    names = [name for name in PROGRAMS if name in selected or name == CONTROL]
    names = names if set(selected) & set(PROGRAMS) else list(PROGRAMS)
    topologies = [name for name in TOPOLOGIES if name in selected] or list(TOPOLOGIES)
    target = Path(directory).resolve()
    if os.getpid() != 1:
        build(names, target)
        # The namespaces end all processes, mounts and packet filters with the test.
        namespaces = ["--mount-proc", "--net", "--pid", "--kill-child"]
        os.execvp("unshare", ["unshare", *namespaces, sys.executable, "-B", "-u", *sys.argv])

    began, failures = time.monotonic(), []
    with tempfile.TemporaryDirectory() as work:
        # The servers would read a config.toml in the current directory.
        os.chdir(work)
        set_up_network(Path(work))
        try:
            for topology in topologies:
                failures += run_topology(topology, names, target, Path(work, topology))
        except Exception as error:
            raise AssertionError(with_logs(error)) from error
    for failure in failures:
        print(f"FAILED: {failure}")
    print(f"{len(failures)} failures in {time.monotonic() - began:.0f} seconds")
    sys.exit(bool(failures))


if __name__ == "__main__":
    main(*sys.argv[1:])

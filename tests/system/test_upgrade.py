"""Upgrades a cluster of the last release node by node, with one rollback, and uses it at each stage."""

import contextlib
import hashlib
import itertools
import json
import signal
import tempfile
import unittest
from pathlib import Path

from mixed_cluster import NEW, OLD, Cluster, Writer, free_port, log_in, url
from servers import (
    TIMEOUT_S,
    Client,
    ErrorReply,
    Server,
    kill_servers,
    run,
    wait_until,
    with_logs,
)

FIXTURES = Path(__file__).resolve().parents[1] / "fixtures"
names = (f"name{number}" for number in itertools.count())


def change(cluster, node, command, probe, expected, nodes=None):
    """Checks that `command` takes effect on all `nodes`, or waits for the cluster version and changes nothing."""
    nodes = nodes or cluster.nodes
    before = [probe(other) for other in nodes]
    try:
        log_in(node.client_port)(*command)
    except ErrorReply as error:
        assert "needs cluster version" in str(error), f"{command}: {error}"
        assert any(other.binary == OLD for other in cluster.nodes), f"{command}: {error}"
        assert [probe(other) for other in nodes] == before, f"{command} was refused, and has had an effect"
    else:
        cluster.wait_for(command, lambda: all(probe(other) == expected for other in nodes))


def change_passwords(cluster, node, command, user, passwords):
    """`passwords` is None if `command` deletes the user."""

    def probe(other):
        fields = other("ACL", "GETUSER", user)
        return fields[fields.index(b"passwords") + 1] if fields else None

    digests = passwords and [hashlib.sha256(password.encode()).hexdigest().encode() for password in passwords]
    change(cluster, node, command, probe, digests)


def change_users(cluster, node):
    user, password, loaded = itertools.islice(names, 3)
    cluster.write_users(loaded)
    for command, changed, passwords in [
        (["ACL", "LOAD"], "reader", [loaded]),
        (["ACL", "SETUSER", user, "on", ">old", "+@read", "~*"], user, ["old"]),
        (["ACL", "SETUSER", user, "resetpass", f">{password}"], user, [password]),
        (["ACL", "SETUSER", user, "resetpass", f">{password}"], user, [password]),
        (["ACL", "UNSET", user], user, None),
        (["ACL", "DELUSER", "reader"], "reader", None),
        (["ACL", "UNSET", "reader"], "reader", [loaded]),
        (["CONFIG", "SET", "requirepass", password], "default", [password]),
        (["ACL", "SETUSER", "default", ">second"], "default", [password, "second"]),
        (["CONFIG", "SET", "requirepass", password], "default", [password]),
        (["ACL", "UNSET", "default"], "default", ["default-password"]),
    ]:
        change_passwords(cluster, node, command, changed, passwords)
    cluster.wait_for("equal users", lambda: len({tuple(other("ACL", "LIST")) for other in cluster.nodes}) == 1)


def list_keys_as_restricted_user(cluster, node):
    """Both releases store the same rules, and each node enforces them as its own release does."""
    user = next(names)
    rules = ["on", ">word", "~own:*", "+@all", "-@write"]
    change_passwords(cluster, node, ["ACL", "SETUSER", user, *rules], user, ["word"])
    cluster.wait_for("equal users", lambda: len({tuple(other("ACL", "LIST")) for other in cluster.nodes}) == 1)
    key = next(key for key in names if serves(node, key))
    cluster.call("SET", key, "hidden")
    client = Client(node.client_port)
    client("AUTH", user, "word")
    assert client("KEYS", key) == ([key.encode()] if node.binary == OLD else [])
    for other in cluster.nodes:
        verdict = other("ACL", "DRYRUN", user, "VREM", "own:set", "element")
        assert ("no permissions" in str(verdict)) == (other.binary == NEW), verdict
    change_passwords(cluster, node, ["ACL", "DELUSER", user], user, None)


def options_of(node):
    reply = node("CONFIG", "GET", "*")
    return dict(zip(reply[::2], reply[1::2], strict=True))


def change_options(cluster, node):
    def probe(other):
        return other("CONFIG", "GET", "slowlog-max-len")[1]

    change(cluster, node, ["CONFIG", "SET", "slowlog-max-len", 77], probe, b"77")
    change(cluster, node, ["CONFIG", "UNSET", "slowlog-max-len"], probe, b"128")
    # An old node halts if an option that it lacks reaches its log.
    known = [options_of(other) for other in cluster.nodes]
    for name, value in options_of(node).items():
        if not all(name in options for options in known):
            with contextlib.suppress(ErrorReply):
                log_in(node.client_port)("CONFIG", "SET", name, value)


def change_definitions(cluster, node):
    name = next(names)
    code = f"#!lua name={name}\nredis.register_function('{name}', function() return 1 end)"

    def count_libraries(other):
        return len(other("FUNCTION", "LIST", "LIBRARYNAME", name))

    def has_index(other):
        return name.encode() in other("FT._LIST")

    change(cluster, node, ["FUNCTION", "LOAD", code], count_libraries, 1, cluster.shard_of(node))
    change(cluster, node, ["FT.CREATE", name, "PREFIX", 1, name, "SCHEMA", "n", "NUMERIC"], has_index, True)
    cluster.call("HSET", f"{name}:1", "n", 5)
    search = ["FT.SEARCH", name, "@n:[5 5]", "NOCONTENT"]
    cluster.wait_for(search, lambda: log_in(node.client_port)(*search) == [1, f"{name}:1".encode()])
    change(cluster, node, ["FT.DROPINDEX", name], has_index, False)


def change_dictionary(cluster, node):
    """One dictionary lasts through the whole upgrade. The log has only its changed words."""

    def dump(other):
        return sorted(other("FT.DICTDUMP", "words"))

    old, new = dump(node), [word.encode() for word in itertools.islice(names, 3)]
    change(cluster, node, ["FT.DICTADD", "words", *new], dump, sorted(old + new))
    kept = sorted(old + new)
    change(cluster, node, ["FT.DICTDEL", "words", kept.pop(0)], dump, kept)


def compare_indexes(cluster, node):
    """Checks that old and new nodes find the same documents."""
    if b"shapes" not in node("FT._LIST"):
        log_in(node.client_port)("FT.CREATE", "shapes", "PREFIX", 1, "shape:", "SCHEMA", "s", "GEOSHAPE")
        # The second polygon is a line in the plane, and an area only on the sphere.
        cluster.call("HSET", "shape:box", "s", "POLYGON((170 70, -170 70, -170 89, 170 89, 170 70))")
        cluster.call("HSET", "shape:cap", "s", "POLYGON((0 80, 90 80, 180 80, -90 80, 0 80))")
    search = ["FT.SEARCH", "shapes", "@s:[CONTAINS $p]", "NOCONTENT", "PARAMS", 2, "p", "POINT(5 85)", "DIALECT", 3]
    cluster.wait_for(search, lambda: log_in(node.client_port)(*search)[1:] == [b"shape:cap"])


def list_vocabulary(cluster, node):
    """On shards, old and new nodes each compute a part of these replies."""
    name, client = next(names), log_in(node.client_port)
    create = ["FT.CREATE", name, "PREFIX", 1, name, "SCHEMA", "tag", "TAG", "text", "TEXT"]
    client(*create)
    cluster.call("HSET", f"{name}:1", "tag", "red", "text", "chair")
    assert client("FT.TAGVALS", name, "tag") == [b"red"]
    assert client("FT.SPELLCHECK", name, "chair") == []
    client("FT.DROPINDEX", name)


def publish(cluster, node):
    """An old node ignores a message that it cannot decode."""
    subscribers = [log_in(other.port) for other in cluster.nodes]
    for subscriber in subscribers:
        subscriber("SUBSCRIBE", "news")
    for text in (b"first", b"second"):
        node("PUBLISH", "news", text)
        assert all(subscriber.read() == [b"message", b"news", text] for subscriber in subscribers)


def slot_ranges(node):
    """Returns the first slot, the last slot and the primary's port of each range, as `node` sees them."""
    return [(first, last, primary[1]) for first, last, primary, *_ in node("CLUSTER", "SLOTS")]


def take_slots(cluster, node):
    first, last, _ = max((it for it in slot_ranges(node) if it[2] != node.port), key=lambda it: it[1] - it[0])
    last = min(last, first + 999)

    def has_moved(other):
        return any(start <= first and last <= end and port == node.port for start, end, port in slot_ranges(other))

    change(cluster, node, ["CLUSTER", "MIGRATION", "IMPORT", first, last], has_moved, True)


class TrackingClient(Client):
    """Reads enough of RESP3 for HELLO and invalidations."""

    def read(self):
        kind = self.input.peek(1)[:1]
        if kind not in (b"%", b">"):
            return super().read()
        count = int(self.input.readline()[1:])
        return [self.read() for _ in range(count * 2 if kind == b"%" else count)]


@contextlib.contextmanager
def tracking(cluster, primary):
    """Checks that a client that has cached a key before a failover learns of the key's next change."""
    client = log_in(primary.client_port, TrackingClient)
    client("HELLO", 3)
    client("CLIENT", "TRACKING", "ON")
    for key in names:
        cluster.call("SET", key, "cached")
        with contextlib.suppress(ErrorReply):
            assert client("GET", key) == b"cached"
            break
    yield
    cluster.call("SET", key, "changed")
    try:
        assert client.read() == [b"invalidate", [key.encode()]]
    except ConnectionError:
        assert not cluster.is_ha, "a handover has closed a tracking client"


@contextlib.contextmanager
def import_mode(cluster, primary):
    """Puts `primary` into the state of a running import, which a handover passes on in the log."""
    primary("CONFIG", "SET", "import-mode", "yes")
    yield
    for node in cluster.nodes:
        node("CONFIG", "SET", "import-mode", "no")


def import_keys(cluster, node):
    source = Server(tempfile.mkdtemp(dir=cluster.directory), "--repl-diskless-sync-delay 0", free_port())
    client, keys = source.connect(), list(itertools.islice(names, 10))
    for key in keys:
        client("SET", key, "imported", "EX", 3600)
    run(node.binary, "import", f"127.0.0.1:{source.port}", "--to", url(node.client_port), "--replace")
    assert [cluster.call("GET", key) for key in keys] == [b"imported"] * len(keys)
    source.kill()


def undo_transaction(cluster, node):
    """Each node must apply the record that makes the next primary refuse the transaction."""
    key = next(key for key in names if serves(node, key))
    cluster.call("SET", key, "whole")
    client = log_in(node.client_port)
    for command in [["MULTI"], ["SET", key, "half"], ["TOPK.RESERVE", f"{{{key}}}top", 200_000_000]]:
        client(*command)
    with contextlib.suppress(ErrorReply, ConnectionError):
        client("EXEC")
    assert cluster.call("GET", key) == b"whole"
    cluster.wait_until_well()
    cluster.promote(node)


def serves(node, key):
    with contextlib.suppress(ErrorReply):
        log_in(node.client_port)("EXISTS", key)
        return True
    return False


def field_paths(value, path=""):
    if isinstance(value, list):
        return set().union(*(field_paths(item, path) for item in value))
    if isinstance(value, dict):
        return {path}.union(*(field_paths(item, f"{path}/{name}") for name, item in value.items()))
    return {path}


def stored_topology(node):
    """Returns the node's own encoding of the topology, from the snapshot of the metadata group."""
    [snapshot] = node.directory.glob("cluster/0-*/snapshot")
    return snapshot.read_bytes().partition(b"\n")[2]


def compare_topologies(cluster, node):
    """An old node drops a field that it does not know, so such a field would split the topology."""
    marker = next(names)

    def has_new_snapshots():
        # Each control character takes six bytes in the log.
        node("FT.DICTADD", "filler", "\x01" * (256 << 10))
        node("FT.DICTDEL", "filler", "\x01" * (256 << 10))
        return all(marker.encode() in stored_topology(other) for other in cluster.nodes)

    node("FT.DICTADD", "filler", marker)
    cluster.wait_for("snapshots of the topology", has_new_snapshots)
    fields = [field_paths(json.loads(stored_topology(other))) for other in cluster.nodes]
    different = set.union(*fields) - set.intersection(*fields)
    assert not different, f"only some nodes store these fields of the topology: {sorted(different)}"


def use(cluster, node):
    """Makes `node` the primary of its shard, and then sends each kind of change to it."""
    [primary] = [member for member in cluster.shard_of(node) if member.is_primary()]
    with tracking(cluster, primary), import_mode(cluster, primary):
        cluster.promote(node)
    undo_transaction(cluster, node)
    import_keys(cluster, node)
    change_users(cluster, node)
    list_keys_as_restricted_user(cluster, node)
    change_options(cluster, node)
    change_definitions(cluster, node)
    change_dictionary(cluster, node)
    compare_indexes(cluster, node)
    list_vocabulary(cluster, node)
    publish(cluster, node)
    if not cluster.is_ha:
        take_slots(cluster, node)
    cluster.wait_until_well()


def use_both_releases(cluster):
    """Fails over from an old node to a new one and back, and uses each as the primary."""
    pairs = ((old, new) for old in cluster.nodes for new in cluster.shard_of(old))
    old, new = next((old, new) for old, new in pairs if (old.binary, new.binary) == (OLD, NEW))
    cluster.promote(old)
    use(cluster, new)
    use(cluster, old)
    if not cluster.is_ha:
        compare_topologies(cluster, old)
    for field in ("cluster_version", "directory_format"):
        assert {node.raft(field) for node in cluster.nodes} == {old.raft("node_version")}, field


def upgrade(cluster):
    writer = Writer(cluster)
    # One member of each shard comes first, so that some shard has both releases until the end.
    order = sorted(cluster.nodes, key=lambda node: cluster.shard_of(node).index(node))
    first, last = order[0], order[-1]
    cluster.replace(first, NEW)
    use_both_releases(cluster)
    cluster.promote(first)
    cluster.replace(first, OLD)
    use(cluster, first)
    for node in order[:-1]:
        cluster.replace(node, NEW)
        use_both_releases(cluster)
    cluster.promote(last)
    cluster.replace(last, NEW)
    version = last.raft("node_version")
    cluster.wait_for("the new version", lambda: all(it.raft("cluster_version") == version for it in cluster.nodes))
    use(cluster, last)

    last.stop()
    last.start(OLD)
    assert last.server.process.wait(TIMEOUT_S) != 0 and f"has format {version}" in last.server.log()
    last.server.kill()
    last.start(NEW)
    cluster.wait_until_well()
    writer.check()


class Strangers(unittest.TestCase):
    """The checks of host names and of copied directories, beside servers of the last release."""

    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(kill_servers)
        self.enterContext(contextlib.chdir(self.directory))

    def test_replica_checks_the_name_of_an_old_primary(self):
        for name in "localhost", "localhost.test":
            request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
            run(*f"{request} -subj /CN={name} -addext subjectAltName=DNS:{name} -keyout key -out crt".split())
            files = "--tls-cert-file ../crt --tls-key-file ../key --tls-ca-cert-file ../crt"
            port = free_port()
            options = f"{files} --tls-port {port} --repl-diskless-sync-delay 0"
            Server(tempfile.mkdtemp(dir="."), options, free_port(), (OLD,)).connect()("SET", "key", "value")
            options = f"{files} --tls-replication yes --replicaof localhost {port}"
            replica = Server(tempfile.mkdtemp(dir="."), options, free_port())
            if name != "localhost":
                wait_until("the refusal", lambda it=replica: "not for the expected name" in it.log())
                self.assertIsNone(replica.connect()("GET", "key"))
                replica.connect()("CONFIG", "SET", "tls-expected-peer-name", name)
            wait_until("the data", lambda it=replica: it.connect()("GET", "key"))

    def test_copy_of_an_old_node_without_seeds_keeps_its_address(self):
        def start(name, port, binary):
            Path(name).mkdir(exist_ok=True)
            return Server(name, f"--cluster-enabled yes --cluster-port {free_port()}", port, (binary,))

        def wait_until_listed(port):
            wait_until("the address", lambda: f":{port}@".encode() in peer.connect()("CLUSTER", "NODES"))
            wait_until("a change", lambda: Client(port)("CLUSTER", "ADDSLOTS", next(slots)))

        peer, third, original = (start(name, free_port(), OLD) for name in ("peer", "third", "original"))
        slots = itertools.count()
        for node in third, original:
            node.connect()
            peer.connect()("CLUSTER", "MEET", "127.0.0.1", node.port)
        wait_until_listed(original.port)
        original.kill()
        run("cp", "-a", "original", "copy")
        refused = start("copy", free_port(), NEW)
        self.assertNotEqual(refused.process.wait(TIMEOUT_S), 0)
        self.assertIn("its last run had another address", refused.log())
        restored = start("copy", original.port, NEW)
        wait_until_listed(restored.port)

        restored.kill()
        run("cp", "-a", "copy", "moved")
        Path("moved/cluster/seeds").unlink()
        wait_until_listed(start("moved", free_port(), NEW).port)


def is_refused(client):
    try:
        client("CONFIG", "GET", "requirepass")
    except ErrorReply as error:
        assert "does not know the current users" in str(error), error
        return True
    return False


def doubt_users(cluster):
    """A new node stops and resumes by the heartbeats and reports of its peers, and old nodes read its own."""
    new, *others = cluster.nodes
    cluster.replace(new, NEW)
    cluster.call("SET", "key", "value")
    log_in(cluster.nodes[1].client_port)("CONFIG", "SET", "cluster-node-timeout", 1000)
    cluster.wait_for("the option", lambda: new("CONFIG", "GET", "cluster-node-timeout")[1] == b"1000")
    client = log_in(new.port)
    for node in others:
        node.server.process.send_signal(signal.SIGSTOP)
    cluster.wait_for("the refusal", lambda: is_refused(client))
    assert client.info("health")["health_ready"] == "0"
    for node in others:
        node.server.process.send_signal(signal.SIGCONT)
    cluster.wait_for("the users", lambda: not is_refused(client))
    cluster.wait_until_well()

    # An old shard does not report whether it needs a password.
    if not cluster.is_ha:
        cluster.replace(others[0], NEW)
    users = cluster.directory / "users.acl"
    users.write_text(users.read_text().replace(">default-password", "nopass"))
    new.stop()
    new.start(NEW)
    cluster.wait_for("the reason", lambda: "lacks the password" in str(new("INFO", "health")))
    assert is_refused(Client(new.port)) and not any(is_refused(log_in(node.port)) for node in others)
    cluster.write_users("first")
    cluster.replace(new, NEW)
    assert cluster.call("GET", "key") == b"value"


class Upgrade(unittest.TestCase):
    def run_upgrade(self, size, options, scenario=upgrade):
        directory = self.enterContext(tempfile.TemporaryDirectory())
        self.addCleanup(kill_servers)
        # No config.toml of the caller may apply.
        self.enterContext(contextlib.chdir(directory))
        try:
            scenario(Cluster(directory, size, options))
        except (AssertionError, OSError, ErrorReply) as error:
            raise AssertionError(with_logs(error)) from error

    def test_ha_mode(self):
        self.run_upgrade(3, "--cluster-mode ha")

    def test_shards(self):
        self.run_upgrade(4, "--cluster-mode sharded --cluster-shards 2 --cluster-wide-settings yes")

    def test_standalone_server_keeps_its_overrides_through_a_rollback(self):
        directory = self.enterContext(tempfile.TemporaryDirectory())
        self.addCleanup(kill_servers)
        self.enterContext(contextlib.chdir(directory))
        Path("users.acl").write_text("user leaver on >his\n")
        port = free_port()

        def start(binary):
            kill_servers()
            return Server(directory, "--aclfile users.acl", port, (binary,)).connect()

        start(OLD)("SET", "old", 1)
        client = start(NEW)
        client("ACL", "DELUSER", "leaver")
        client("ACL", "SETUSER", "unsaved", "on", ">hers")
        client("SET", "new", 1)
        # The last release serves the data, and neither reads nor changes the overrides.
        for binary, user in [(OLD, b"leaver"), (NEW, b"unsaved")]:
            client = start(binary)
            self.assertEqual((client("DBSIZE"), client("ACL", "USERS")), (2, [b"default", user]))
        client("ACL", "SAVE")
        self.assertEqual(start(OLD)("ACL", "USERS"), [b"default", b"unsaved"])


    def test_unknown_users_in_ha_mode(self):
        self.run_upgrade(3, "--cluster-mode ha", doubt_users)

    def test_unknown_users_on_shards(self):
        self.run_upgrade(4, "--cluster-mode sharded --cluster-shards 2 --cluster-wide-settings yes", doubt_users)

    def test_lists_of_released_versions_are_unchanged(self):
        git, lists = ["git", "-C", FIXTURES], [path.name for path in FIXTURES.glob("cluster-version-*.txt")]
        self.assertTrue(lists)
        for name in lists:
            commit = run(*git, "log", "-1", "--format=%H", "--diff-filter=A", "--", name)
            released = run(*git, "show", f"{commit}:./{name}")
            self.assertEqual((FIXTURES / name).read_text().splitlines(), released.splitlines())

"""Tests the Helm chart in the current kubectl context. Each test creates and deletes a namespace.

The cluster must have the image IMAGE and a default storage class. One Kubernetes node is enough.
"""

import json
import shutil
import tempfile
import unittest
import uuid
from pathlib import Path

from harness import IMAGE, ROOT, run, wait_until

REPOSITORY, TAG = IMAGE.rsplit(":", 1) if ":" in IMAGE.split("/")[-1] else (IMAGE, "latest")
CHART = ROOT / "packaging/helm/aikv"
PASSWORD = "first-password"
# Prints each number whose write was acknowledged.
WRITER = """for ((n = 0; ; n++)); do
    timeout 3 redis-cli -e -h aikv SADD numbers $n >/dev/null 2>&1 && echo $n
    sleep 0.1
done"""
CLAIM = {
    "apiVersion": "v1",
    "kind": "PersistentVolumeClaim",
    "metadata": {"name": "backups"},
    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
}


class ChartTest(unittest.TestCase):
    def setUp(self):
        self.namespace = f"aikv-test-{uuid.uuid4().hex[:8]}"
        run("kubectl", "create", "namespace", self.namespace)
        self.addCleanup(run, "kubectl", "delete", "namespace", self.namespace, "--wait=false")

    def kubectl(self, *arguments, **options):
        return run("kubectl", "--namespace", self.namespace, *arguments, **options)

    def helm(self, *arguments):
        return run("helm", "--namespace", self.namespace, *arguments)

    def deploy(self, values="", release="aikv", wait=True, flags=()):
        """Installs or upgrades a release. An upgrade keeps the other values."""
        values = f"image.repository={REPOSITORY},image.tag={TAG},antiAffinity=preferred,{values}"
        flags = [*flags, "--set", values.rstrip(","), *(["--wait"] if wait else [])]
        self.helm("upgrade", release, CHART, "--install", "--reuse-values", *flags)

    def start(self, values="", **options):
        """Installs the release "aikv", and starts a client that keeps writing."""
        self.deploy(f"auth.password={PASSWORD},{values}", **options)
        image = ["--image", IMAGE, "--image-pull-policy=IfNotPresent", f"--env=REDISCLI_AUTH={PASSWORD}"]
        self.kubectl("run", "client", *image, "--command", "--", "bash", "-c", f"trap exit TERM; {WRITER}")
        wait_until("the first write", self.acknowledged)

    def call(self, *command, host="aikv"):
        return self.kubectl("exec", "client", "--", "redis-cli", "-e", "-h", host, *command)

    def call_node(self, pod, *command):
        return self.call("-p", "7000", *command, host=self.pods()[pod]["status"]["podIP"])

    def pods(self):
        selector = "app.kubernetes.io/name=aikv,app.kubernetes.io/instance=aikv"
        pods = json.loads(self.kubectl("get", "pods", "--selector", selector, "--output=json"))["items"]
        return {pod["metadata"]["name"]: pod for pod in pods}

    def ready_pods(self):
        """Returns the UIDs."""
        return {
            pod["metadata"]["uid"]
            for pod in self.pods().values()
            if "deletionTimestamp" not in pod["metadata"]
            and any(status["ready"] for status in pod["status"].get("containerStatuses", []))
        }

    def acknowledged(self):
        return set(self.kubectl("logs", "client").split())

    def assert_serves_and_lost_nothing(self, host="aikv"):
        before = self.acknowledged()
        wait_until("a new write", lambda: self.acknowledged() - before)
        stored = wait_until("the data", lambda: self.call("SMEMBERS", "numbers", host=host))
        self.assertEqual(before - set(stored.split()), set())

    def claims(self):
        return self.kubectl("get", "pvc", "--output=jsonpath={.items[*].metadata.uid}").split()

    def assert_voters(self, count):
        """Both Raft groups must reach this number of voters, all of them available."""
        expected = f"voters={count} voters_available={count}"
        wait_until(expected, lambda: self.call_node("aikv-0", "CLUSTER", "RAFT").count(expected) == 2)

    def set_key(self, secret, key, value):
        self.kubectl("patch", "secret", secret, "--patch", json.dumps({"stringData": {key: value}}))

    def run_job(self, cronjob):
        job = self.kubectl("create", "job", cronjob, f"--from=cronjob/{cronjob}", "--output=name")
        self.kubectl("wait", job, "--for=condition=Complete", "--timeout=3m")

    def test_installation_survives_the_loss_of_the_leader(self):
        self.start("service.readers.enabled=true")
        self.assertIn("Succeeded", self.helm("test", "aikv"))
        self.assertNotIn("aikv-test", self.kubectl("get", "pods", "--output=name"))
        (leader,) = [pod for pod in self.pods() if self.call_node(pod, "ROLE").startswith("master")]
        self.kubectl("delete", "pod", leader, "--force", "--grace-period=0")
        self.assert_serves_and_lost_nothing()
        self.assert_serves_and_lost_nothing(host="aikv-readers")
        wait_until("the pod's return", lambda: len(self.ready_pods()) == 3)

    def test_pod_of_the_guide_undoes_a_flush(self):
        self.start()
        self.call("SET", "greeting", "hello")
        self.call("FLUSHALL")
        script = (ROOT / "docs/guides/kubernetes.md").read_text().split("```sh undo-pod\n")[1].split("\n```")[0]
        script = script.replace("kubectl", f"kubectl --namespace {self.namespace}").replace(" -it ", " ")
        run("bash", "-ec", f"{script} --exclude numbers --yes")
        self.assertEqual(self.call("GET", "greeting"), "hello")

    def test_upgrade_restarts_one_pod_at_a_time_and_keeps_the_mode(self):
        self.start()
        with self.assertRaisesRegex(AssertionError, "mode=ha, which cannot change"):
            self.deploy("mode=standalone")
        old, counts = self.ready_pods(), set()
        self.deploy("resources.limits.memory=512Mi", wait=False)

        def is_replaced():
            ready = self.ready_pods()
            counts.add(len(ready))
            return len(ready - old) == 3

        wait_until("three new pods", is_replaced)
        self.assertEqual(counts, {2, 3})
        self.assertEqual(self.call("CONFIG", "GET", "maxmemory").split()[1], str(384 << 20))
        self.assert_serves_and_lost_nothing()

    def test_upgrade_repairs_a_release_without_a_quorum(self):
        self.start()
        self.deploy("config.hz=wrong", wait=False)
        self.kubectl("delete", "pod", *self.pods())
        self.assertEqual(self.ready_pods(), set())
        self.deploy("config.hz=10", wait=False)
        self.kubectl("rollout", "status", "statefulset/aikv", "--timeout=5m")
        self.assert_serves_and_lost_nothing()

    def test_rollback_follows_an_upgrade_whose_hook_has_failed(self):
        self.start("replicas=4")
        with self.assertRaisesRegex(AssertionError, "Set fullnameOverride=aikv"):
            self.deploy("fullnameOverride=other")
        with self.assertRaisesRegex(AssertionError, "selector of aikv cannot change"):
            self.deploy("nameOverride=other,fullnameOverride=aikv")
        with self.assertRaisesRegex(AssertionError, "pre-upgrade"):
            self.deploy("replicas=3,image.tag=mistyped", flags=["--timeout=5s"])
        self.helm("rollback", "aikv", "1", "--wait")
        self.assert_serves_and_lost_nothing()

    def test_scaling_restarts_no_pod_and_leaves_no_dead_voter(self):
        self.start()
        original = self.ready_pods()
        self.deploy("replicas=5")
        wait_until("a leader that must go", lambda: self.call_node("aikv-4", "CLUSTER", "FAILOVER"))
        self.deploy("replicas=3")
        groups = self.call_node("aikv-0", "CLUSTER", "RAFT")
        self.assertEqual(groups.count("voters=3 voters_available=3"), 2, groups)
        wait_until("three claims", lambda: len(self.claims()) == 3)
        self.assertEqual(self.ready_pods(), original)
        self.assert_serves_and_lost_nothing()

    def test_failed_scale_in_keeps_the_volumes_and_can_be_rolled_back(self):
        self.start("replicas=5")
        claims = self.claims()
        # Kubernetes rejects the StatefulSet, so the pods stay. Then it rejects the Service, so they go.
        for count, mistake in enumerate(["podAnnotations", "service.annotations"], 1):
            with self.assertRaisesRegex(AssertionError, "not valid"):
                self.deploy(f"replicas=3,{mistake}.not valid=a")
            self.assert_voters(3)
            self.helm("rollback", "aikv", "1", "--wait")
            self.assert_voters(5)
            self.assertEqual(self.claims(), claims)
            kept = self.kubectl("exec", "aikv-4", "--", "bash", "-c", "ls -d /data/kept-*/cluster")
            self.assertEqual(len(kept.split()), count)
        self.assert_serves_and_lost_nothing()

    def test_upgrade_needs_no_job_unless_it_scales_in(self):
        self.deploy()
        self.kubectl("create", "quota", "no-more-pods", "--hard=pods=3")
        self.deploy("service.port=6380", flags=["--timeout=1m"])
        self.assertIn('"helm.sh/hook":"pre-rollback"', self.helm("get", "hooks", "aikv"))

    def test_jobs_refuse_an_api_server_with_another_name(self):
        alias = ["create", "service", "externalname", "api", "--external-name"]
        self.kubectl(*alias, "kubernetes.default.svc.cluster.local")
        self.deploy("extraEnv[0].name=KUBERNETES_SERVICE_HOST,extraEnv[0].value=api", wait=False)
        logs = ["logs", "--selector=app.kubernetes.io/name=aikv-job"]
        wait_until("the refusal", lambda: "hostname mismatch" in self.kubectl(*logs))

    def test_role_edit_installs_and_scales_in_without_the_jobs(self):
        self.kubectl("create", "rolebinding", "deployer", "--clusterrole=edit", "--user=deployer")
        deployer = ["--kube-as-user=deployer"]
        self.start("jobs.enabled=false,replicas=5", flags=deployer)
        with self.assertRaisesRegex(AssertionError, "one node at a time"):
            self.deploy("replicas=3", flags=deployer)
        node_id = self.call_node("aikv-4", "CLUSTER", "MYID")
        self.deploy("replicas=4", flags=deployer)
        self.kubectl("wait", "--for=delete", "pod/aikv-4", "--timeout=2m")
        # The jobs must not delete the volume of a node that is still a member.
        self.deploy("jobs.enabled=true")
        self.assertEqual(len(self.claims()), 5)
        self.call_node("aikv-0", "CLUSTER", "FORGET", node_id)
        self.deploy()
        wait_until("four claims", lambda: len(self.claims()) == 4)
        self.assert_serves_and_lost_nothing()

    def test_backup_is_restored_into_a_new_release(self):
        self.kubectl("create", "--filename=-", input=json.dumps(CLAIM))
        self.start("backup.to=/backup/aikv,backup.existingClaim=backups")
        saved = self.acknowledged()
        self.run_job("aikv-backup")
        source = "restore.from=/backup/aikv,backup.existingClaim=backups"
        self.deploy(f"mode=standalone,auth.password={PASSWORD},{source}", release="aikv2")
        self.run_job("aikv2-restore")
        self.assertEqual(saved - set(self.call("SMEMBERS", "numbers", host="aikv2").split()), set())

    def test_two_aliases_in_a_parent_chart_each_get_their_own_traffic(self):
        parent, aliases = Path(tempfile.mkdtemp()), ["cache", "queue"]
        self.addCleanup(shutil.rmtree, parent)
        shutil.copytree(CHART, parent / "charts/aikv")
        dependencies = [{"name": "aikv", "version": "*", "alias": alias} for alias in aliases]
        chart = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
        instance = {"mode": "standalone", "image": {"repository": REPOSITORY, "tag": TAG}, "host": "its own"}
        values = {"global": {"redis": {"password": PASSWORD}}, **dict.fromkeys(aliases, instance)}
        (parent / "Chart.yaml").write_text(json.dumps(chart))
        (parent / "values.yaml").write_text(json.dumps(values))
        for action in ["install", "upgrade"]:
            self.helm(action, "shop", parent, "--wait")

        def shell(alias, script):
            return self.kubectl("exec", f"shop-{alias}-0", "--", "bash", "-c", script)

        cli = f"redis-cli -e -a {PASSWORD}"
        wait_until("the Service", lambda: shell("cache", f"{cli} -h shop-queue PING"))
        shell("cache", f"for n in {{1..20}}; do {cli} -h shop-queue RPUSH jobs $n; done")
        self.assertEqual([shell(alias, f"{cli} LLEN jobs") for alias in aliases], ["0", "20"])

    def test_existing_secrets_are_used_or_their_missing_key_is_named(self):
        self.kubectl("create", "secret", "generic", "mine", f"--from-literal=password={PASSWORD}")
        with self.assertRaisesRegex(AssertionError, "mine has no key cluster-secret"):
            self.deploy("auth.existingSecret=mine")
        self.set_key("mine", "cluster-secret", "s" * 40)
        with tempfile.TemporaryDirectory() as path:
            request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=aikv -keyout key -out cert"
            run(*request.split(), cwd=path)
            self.kubectl("create", "secret", "tls", "certs", "--key=key", "--cert=cert", cwd=path)
        values = "auth.existingSecret=mine,tls.enabled=true,tls.existingSecret=certs"
        with self.assertRaisesRegex(AssertionError, "certs has no key ca.crt"):
            self.deploy(values)
        self.deploy(f"{values},tls.certCAFilename=tls.crt")
        self.assertIn("Succeeded", self.helm("test", "aikv"))

        def metrics_password():
            return self.kubectl("exec", "aikv-0", "--", "cat", "/etc/aikv/secrets/metrics-password")

        self.assertEqual(metrics_password(), PASSWORD)
        self.set_key("mine", "metrics-password", "other")
        self.kubectl("delete", "pod", "aikv-0")
        self.assertEqual(wait_until("the new pod", metrics_password), "other")

    def test_rollback_does_not_bring_back_a_former_password(self):
        self.deploy("mode=standalone")
        self.set_key("aikv", "password", "new")
        self.deploy()
        self.helm("rollback", "aikv", "1")
        self.assertEqual(self.kubectl("get", "secret", "aikv", "--output=jsonpath={.data.password}"), "bmV3")

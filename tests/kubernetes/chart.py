"""Scenarios that share one Helm release. Each runs under confirmed load, and a backlog must survive all of them."""

import json
import uuid
from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from release import Release, eventually, require, run

import seaweedfs
from expectations import must_fail

CHART = str(Path(__file__).resolve().parents[2] / "deploy/helm/warren")
RELEASE = Release("warren-scenarios")
ZONE = "topology.kubernetes.io/zone"
RATE = 100
BACKLOG_QUEUES = 20
BACKLOG_MESSAGES = 20_000


def image_values(image: str) -> list[str]:
    repository, _, tag = image.rpartition(":")
    return [f"--set-string=image.repository={repository},image.tag={tag}"]


def upgrade(*arguments: str) -> None:
    RELEASE.helm("upgrade", CHART, "--reset-then-reuse-values", "--wait", "--timeout=15m", *arguments)


def uninstall() -> None:
    if RELEASE.kubectl("get", "namespace", RELEASE.namespace, "--ignore-not-found"):
        for name in (RELEASE.name, "restored"):
            Release(RELEASE.namespace, name).helm("uninstall", "--ignore-not-found")
        RELEASE.kubectl("delete", "namespace", RELEASE.namespace)


def pod_identities() -> set[tuple[str, int]]:
    """The identity and number of restarts of the three pods that every scenario keeps."""
    pods = RELEASE.get("pods", "warren-0", "warren-1", "warren-2")["items"]
    return {(pod["metadata"]["uid"], pod["status"]["containerStatuses"][0]["restartCount"]) for pod in pods}


def fill_backlog(release: Release) -> None:
    backlog = (f"--queues={BACKLOG_QUEUES}", f"--messages={BACKLOG_MESSAGES}", "--consumers=0", "--keep")
    durable = ("--durable", "--persistent", "--confirm=500", "--patience=60", "--json")
    release.perf("throughput", "--prefix=backlog", *backlog, *durable)
    eventually(lambda: require_intact(release))


def require_intact(release: Release = RELEASE) -> None:
    release.require_healthy()
    require(release.query("cluster", "status")["settled"], "replicas are still moving")
    queues = release.query("queue", "list")
    down = [queue["name"] for queue in queues if queue["state"] != "running"]
    require(not down, f"these queues are unavailable: {down}")
    counts = [queue["messages"] or 0 for queue in queues if queue["name"].startswith("backlog")]
    require((len(counts), sum(counts)) == (BACKLOG_QUEUES, BACKLOG_MESSAGES), f"the backlog has changed: {counts}")


@contextmanager
def nothing_lost(machine: str | None = None) -> Iterator[None]:
    with RELEASE.under_load(RATE, machine):
        yield
        eventually(require_intact, seconds=600)


def install(options: Namespace) -> None:
    """The default values give three nodes, which meet the Pod Security Standard "restricted"."""
    RELEASE.kubectl("create", "namespace", RELEASE.namespace)
    RELEASE.kubectl("label", "namespace", RELEASE.namespace, "pod-security.kubernetes.io/enforce=restricted")
    RELEASE.helm("install", CHART, "--wait", "--timeout=10m", *image_values(options.image))
    require(len(RELEASE.pods()) == 3, "the default is not three pods")
    RELEASE.helm("test")
    fill_backlog(RELEASE)


def rolling_changes(options: Namespace) -> None:
    """No confirm waits long, although restarted pods get new addresses. A reconnect counts as waiting."""
    waits = []
    for change in range(options.rolling_changes):
        old = pod_identities()
        with RELEASE.under_load(RATE) as summary:
            upgrade(f"--set-string=config.warren.management.loopback_hosts={uuid.uuid4()}.test")
            # Leaderships return to the last pod after Helm has finished.
            eventually(require_intact, seconds=600)
        require(not old & pod_identities(), f"change {change + 1} has not replaced all pods")
        waits.append(summary["confirm_latency_us"]["max"] / 1e6)
    require(max(waits) < options.max_confirm_seconds, f"the slowest confirms of the changes, in seconds: {waits}")


def scale(_: Namespace) -> None:
    """The last step starts two pods on the volumes of removed nodes."""
    first = pod_identities()
    for replicas in (10, 3, 5):
        # A new load also connects to the nodes that are about to be removed.
        with nothing_lost():
            upgrade(f"--set=replicas={replicas}")
    require(first == pod_identities(), "scaling has restarted one of the first pods")


def bare_scale_down(_: Namespace) -> None:
    """`kubectl scale` takes majorities away. The status names the remedy, and the remedy works."""

    def require_advice() -> None:
        problems = RELEASE.query("cluster", "status")["problems"]
        require(any("scale back up to 5" in it["text"] for it in problems), f"the status lacks advice: {problems}")

    upgrade("--set=replicas=5")
    eventually(require_intact, seconds=600)
    with nothing_lost():
        RELEASE.kubectl("scale", "statefulset/warren", "--replicas=3")
        eventually(require_advice)
        upgrade("--force-conflicts")


def broken_cluster_test(_: Namespace) -> None:
    """`helm test` fails while some shards have no majority, although all remaining pods are ready."""

    def require_leaderless() -> None:
        require(len(RELEASE.pods()) == 3, "the surplus pods still run")
        require(RELEASE.query("cluster", "status")["shards_without_leader"], "all shards have a leader")

    upgrade("--set=replicas=5")
    eventually(require_intact, seconds=600)
    RELEASE.kubectl("scale", "statefulset/warren", "--replicas=3")
    eventually(require_leaderless)
    error = must_fail("warren-test", "helm", "test", "--logs", f"--namespace={RELEASE.namespace}", RELEASE.name)
    require("lost" not in error, f"the output contains the log of an earlier test: {error}")
    [check] = RELEASE.get("pod", "warren-test")["status"]["initContainerStatuses"]
    ended = check["state"].get("terminated", {})
    require(ended.get("exitCode") == 3, f"the check has not reported unavailable shards: {ended}")
    upgrade("--force-conflicts")
    eventually(require_intact, seconds=600)
    RELEASE.helm("test")


def rolling_upgrade(options: Namespace) -> None:
    secret, old = RELEASE.get("secret", "warren-auth")["data"], pod_identities()
    with nothing_lost():
        upgrade(
            f"--set-string=podAnnotations.upgrade={uuid.uuid4()}", *image_values(options.next_image or options.image)
        )
    require(not old & pod_identities(), "a pod was not replaced")
    require(secret == RELEASE.get("secret", "warren-auth")["data"], "the upgrade has changed the secrets")


def fix_forward(_: Namespace) -> None:
    """An invalid setting stops the rollout at its first pod, with the reason. The next upgrade repairs it."""

    def require_reason() -> None:
        pods = json.dumps([pod["status"] for pod in RELEASE.pods()])
        require("no_such_key" in pods, "no pod's status names the invalid key")

    with nothing_lost():
        RELEASE.helm("upgrade", CHART, "--reset-then-reuse-values", "--set=config.no_such_key=1")
        eventually(require_reason)
        upgrade("--set=config.no_such_key=null")


def delete_all_pods(_: Namespace) -> None:
    with nothing_lost():
        RELEASE.kubectl("delete", "pods", RELEASE.selector)


def lose_volume(_: Namespace) -> None:
    """Pod 0 replaces its predecessor instead of starting a second cluster."""
    before = RELEASE.query("cluster", "status")
    with nothing_lost():
        RELEASE.kubectl("delete", "persistentvolumeclaim", "data-warren-0", "--wait=false")
        RELEASE.kubectl("delete", "pod", "warren-0")
    after = RELEASE.query("cluster", "status")
    require(after["id"] == before["id"], "pod 0 is in another cluster")
    require(after["answered_by"] != before["answered_by"], "pod 0 has kept its volume")


def lose_zone(options: Namespace) -> None:
    """Every queue works while the zone with the most pods is down."""
    zones = {node["metadata"]["name"]: node["metadata"]["labels"].get(ZONE) for node in RELEASE.get("nodes")["items"]}
    machines = {pod["metadata"]["name"]: pod["spec"]["nodeName"] for pod in RELEASE.pods()}
    used = [zones[machine] for machine in machines.values()]
    require(len(set(used)) >= 3, f"the pods must run in three zones, not in {set(used)}")
    zone = max(used, key=used.count)
    lost = [machine for machine in zones if zones[machine] == zone]
    survivor = next(pod for pod in machines if machines[pod] not in lost)

    def require_available() -> None:
        status = RELEASE.query("cluster", "status", pod=int(survivor.rpartition("-")[2]))
        down = {node["zone"] for node in status["nodes"] if not node["reachable"]}
        require(down == {zone} and not status["shards_without_leader"], f"down: {down}; {status['problems']}")

    def require_restart_refused() -> None:
        change = ("--reset-then-reuse-values", "--dry-run=server", "--set=config.heartbeat=59")
        must_fail("pods are ready", "helm", "upgrade", f"--namespace={RELEASE.namespace}", RELEASE.name, CHART, *change)

    stop = options.stop_node or (
        'kubectl cordon "$NODE" && '
        f'kubectl -n {RELEASE.namespace} delete pods --grace-period=1 --field-selector "spec.nodeName=$NODE"'
    )
    with nothing_lost(machines[survivor]):
        try:
            for machine in lost:
                run("env", f"NODE={machine}", "sh", "-c", stop)
            eventually(require_available)
            eventually(require_restart_refused)
            # The Service still lists the lost pods until Kubernetes notices that their Nodes are down.
            eventually(lambda: RELEASE.helm("test"))
        finally:
            for machine in lost:
                run("env", f"NODE={machine}", "sh", "-c", options.start_node or 'kubectl uncordon "$NODE"')


def restore(options: Namespace) -> None:
    """Every node lists the same backups, and a new release restores the definitions from the bucket."""
    machine = RELEASE.pods()[0]["status"]["hostIP"]
    with seaweedfs.bucket(machine) as (endpoint, key):
        keys = ("--from-literal=AWS_ACCESS_KEY_ID=warren", f"--from-literal=AWS_SECRET_ACCESS_KEY={key}")
        RELEASE.kubectl("delete", "secret", "s3", "--ignore-not-found")
        RELEASE.kubectl("create", "secret", "generic", "s3", *keys)
        bucket = f"--set=backup.s3.url=s3://backups/test,backup.s3.endpoint={endpoint},backup.s3.existingSecret=s3"
        with nothing_lost():
            upgrade(bucket)
            RELEASE.warren("vhost", "add", f"before-backup-{uuid.uuid4()}")
        backup = RELEASE.query("backup", "create")["name"]
        lists = {RELEASE.warren("backup", "list", "--json", pod=pod) for pod in range(len(RELEASE.pods()))}
        require(len(lists) == 1 and backup in next(iter(lists)), f"the nodes list different backups: {lists}")

        new = Release(RELEASE.namespace, "restored")
        new.helm("install", CHART, "--wait", "--timeout=10m", bucket, *image_values(options.image))
        new.warren("backup", "restore", backup)
        new.warren("definitions", "diff", "-", stdin=RELEASE.warren("definitions", "export"))
        new.helm("uninstall")


def reinstall(options: Namespace) -> None:
    """The manual's commands uninstall without the preStop hook's 60 s, and a new install resumes the cluster."""
    size = f"--set=replicas={len(RELEASE.pods())}"
    selector = f"--selector=app.kubernetes.io/instance={RELEASE.name}"
    RELEASE.kubectl("delete", "statefulset", RELEASE.prefix, "--cascade=orphan")
    RELEASE.kubectl("delete", "pods,controllerrevisions", selector, "--grace-period=10", "--timeout=50s")
    RELEASE.helm("uninstall")
    left = RELEASE.kubectl("get", "all,controllerrevisions", selector, "--output=name")
    require(not left, f"these objects remain: {left}")
    RELEASE.helm("install", CHART, "--wait", "--timeout=10m", size, *image_values(options.next_image or options.image))
    eventually(require_intact)
    RELEASE.helm("test")


def drain(_: Namespace) -> None:
    """Consumes the backlog, which proves that its bodies have survived too."""
    backlog = ("--prefix=backlog", "--predeclared", f"--queues={BACKLOG_QUEUES}", "--producers=0")
    result = RELEASE.perf("throughput", *backlog, "--time=20", "--ack=each", "--prefetch=500", "--json")
    require(result["received"] == BACKLOG_MESSAGES, f"received {result['received']} of {BACKLOG_MESSAGES} messages")


SCENARIOS = (
    install,
    rolling_changes,
    scale,
    rolling_upgrade,
    fix_forward,
    delete_all_pods,
    lose_volume,
    lose_zone,
    bare_scale_down,
    broken_cluster_test,
    reinstall,
    restore,
    drain,
)

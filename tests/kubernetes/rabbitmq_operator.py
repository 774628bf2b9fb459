"""Runs the drop-in image in pods like those of RabbitMQ's cluster operator, and makes the operator's calls."""

import json
import secrets
from argparse import Namespace
from pathlib import Path
from typing import Any

from release import Release, eventually, require, run

MANIFEST = Path(__file__).with_name("rabbitmq-operator.yaml")
CLUSTER = Release("warren-operator")
PODS = [f"mq-server-{index}" for index in range(3)]
PLUGINS = "rabbitmq_peer_discovery_k8s rabbitmq_prometheus rabbitmq_management"
USER = "default_user_test"
PASSWORD = secrets.token_urlsafe(24)
BACKLOG_MESSAGES = 1200


def shell(pod: str, command: str) -> str:
    return CLUSTER.kubectl("exec", pod, "--container=rabbitmq", "--", "bash", "-c", command)


def api(path: str) -> Any:
    return json.loads(shell(PODS[0], f"curl -fsS --user {USER}:{PASSWORD} http://mq:15672/api/{path}"))


def await_rollout() -> None:
    CLUSTER.kubectl("rollout", "status", "statefulset/mq-server", "--timeout=10m")


def require_all_serving() -> None:
    """Each node is a member, has left maintenance mode, and passes the older operators' probes."""
    names = [f"rabbit@{pod}.mq-nodes.{CLUSTER.namespace}" for pod in PODS]
    running = sorted(node["name"] for node in api("nodes") if node["running"])
    require(running == names, f"the running nodes are {running}")
    for pod in PODS:
        shell(pod, "rabbitmqctl eval 'rabbit_nodes:reached_target_cluster_size().' | grep -q '^true$'")
        shell(pod, "rabbitmq-diagnostics check_port_connectivity")
        shell(pod, "curl -fsS http://localhost:15672/api/health/checks/is-in-service")


def require_backlog() -> None:
    counts = [queue.get("messages") or 0 for queue in api("queues")]
    require(sum(counts) == BACKLOG_MESSAGES, f"the backlog has changed: {counts}")


def create(image: str) -> None:
    run("kubectl", "create", "namespace", CLUSTER.namespace)
    user = f"--from-literal=user.conf=default_user = {USER}\ndefault_pass = {PASSWORD}\n"
    CLUSTER.kubectl("create", "secret", "generic", "mq", user, f"--from-literal=cookie={secrets.token_urlsafe(24)}")
    CLUSTER.kubectl("create", "--filename=-", stdin=MANIFEST.read_text().replace("$image", image))
    await_rollout()
    eventually(require_all_serving)
    shell(PODS[0], "rabbitmqctl enable_feature_flag all")
    overview = api("overview")
    require(overview["rabbitmq_version"] and overview["erlang_version"], f"a version is missing: {overview}")
    require(api("deprecated-features/used") == [], "a new cluster uses deprecated features")
    eventually(lambda: api("health/checks/node-is-quorum-critical"))


def switch_plugins() -> None:
    for pod in PODS:
        shell(pod, f"rabbitmq-plugins set --online {PLUGINS} rabbitmq_mqtt")
        shell(PODS[0], f"nc -z {pod}.mq-nodes 1883")
        shell(pod, f"rabbitmq-plugins set {PLUGINS}")
        shell(PODS[0], f"! nc -z {pod}.mq-nodes 1883")


def restart() -> None:
    uri = f"--uri=amqp://{USER}:{PASSWORD}@mq"
    backlog = f"--queues=12 --messages={BACKLOG_MESSAGES} --consumers=0 --keep --patience=60"
    shell(PODS[0], f"warren perf throughput {uri} {backlog} --durable --persistent --confirm=100")
    CLUSTER.kubectl("rollout", "restart", "statefulset/mq-server")
    await_rollout()
    shell(PODS[0], "rabbitmq-queues rebalance all")
    for pod in PODS:
        shell(pod, "test -e /var/lib/rabbitmq/mnesia/hook-succeeded")
    eventually(require_all_serving)
    eventually(require_backlog)


def rabbitmq_operator(options: Namespace) -> None:
    create(options.drop_in_image)
    switch_plugins()
    restart()
    # The operator skips the hook if it deletes the cluster. The last two pods would wait for a week.
    CLUSTER.kubectl("delete", "statefulset", "mq-server", "--cascade=orphan")
    CLUSTER.kubectl("delete", "pods", "--all", "--grace-period=1")
    run("kubectl", "delete", "namespace", CLUSTER.namespace)

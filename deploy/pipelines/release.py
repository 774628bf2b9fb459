"""Controls one Helm release of Warren through `kubectl` and `helm`."""

import json
import re
import shlex
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import IO, Any

COMMAND_SECONDS = 3900
POLL_SECONDS = 2
# Each load checks for lost, duplicated and reordered messages.
CHECKED = ("--durable", "--persistent", "--confirm=100", "--ack=each", "--prefetch=100", "--check", "--json")

FAULTS = ("errors", "lost", "duplicated", "reordered", "ghosts", "nacked")

Json = dict[str, Any]


class Failure(Exception):
    """A check has failed. The message says why."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise Failure(message)


def run(*command: str, stdin: str = "", codes: Container[int] = (0,)) -> str:
    """Returns the command's standard output, or fails with all of its output."""
    try:
        result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=COMMAND_SECONDS)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failure(f"cannot run {command[0]}: {error}") from error
    output = f"{result.stdout}{result.stderr}".strip()
    require(result.returncode in codes, f"`{shlex.join(command)}` exited with {result.returncode}:\n{output}")
    return result.stdout


def eventually(check: Callable[[], object], seconds: float = 300) -> None:
    """Repeats a check until it passes. After the time limit, its last failure is raised."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            check()
            return
        except Failure:
            if time.monotonic() > deadline:
                raise
        time.sleep(POLL_SECONDS)


@dataclass(frozen=True)
class Release:
    namespace: str
    name: str = "warren"

    @property
    def prefix(self) -> str:
        """The StatefulSet's name, as the chart derives it."""
        return self.name if "warren" in self.name else f"{self.name}-warren"

    @property
    def selector(self) -> str:
        return f"--selector=app.kubernetes.io/instance={self.name},app.kubernetes.io/component=broker"

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return run("kubectl", "--namespace", self.namespace, *arguments, stdin=stdin)

    def helm(self, subcommand: str, *arguments: str) -> str:
        return run("helm", "--namespace", self.namespace, *subcommand.split(), self.name, *arguments)

    def get(self, *arguments: str) -> Any:
        return json.loads(self.kubectl("get", "--output=json", *arguments))

    def pods(self) -> list[Json]:
        return list(self.get("pods", self.selector)["items"])

    def warren(self, *arguments: str, pod: int = 0, stdin: str = "") -> str:
        target = ("--stdin", "--container=warren", f"{self.prefix}-{pod}")
        return self.kubectl("exec", *target, "--", "warren", *arguments, stdin=stdin)

    def query(self, *arguments: str, pod: int = 0) -> Any:
        return json.loads(self.warren(*arguments, "--json", pod=pod))

    def require_healthy(self) -> None:
        """Fails unless all pods are ready and are exactly the members of one cluster without problems."""
        stateful_set = self.get("statefulset", self.prefix)
        wanted, ready = stateful_set["spec"]["replicas"], stateful_set["status"].get("readyReplicas", 0)
        require(ready == wanted, f"{ready} of {wanted} pods are ready")
        status = self.query("cluster", "status")
        require(not status["problems"], "; ".join(problem["text"] for problem in status["problems"]))
        nodes = {node["id"]: (node["name"], node["state"], node["reachable"]) for node in status["nodes"]}
        expected = [(f"warren@{self.prefix}-{index}", "active", True) for index in range(wanted)]
        require(sorted(nodes.values()) == sorted(expected), f"expected {wanted} active nodes, found {nodes}")

    def hooks(self) -> str:
        """The manifests of the release's hooks and tests."""
        return self.helm("get hooks")

    @contextmanager
    def load(self, kind: str, *arguments: str, machine: str | None = None, service: str = "") -> Iterator["Load"]:
        """Starts `warren perf` in a copy of the chart's test pod, which has the credentials and network access."""
        hooks = self.hooks().split("\n---\n")
        test = next((hook for hook in hooks if "helm.sh/hook: test" in hook and "--uri=" in hook), "")
        pod = json.loads(self.kubectl("create", "--dry-run=client", "--output=json", "--filename=-", stdin=test))
        name = f"gate-{uuid.uuid4().hex[:8]}"
        pod["metadata"] = {"name": name, "labels": pod["metadata"]["labels"]}
        # A load also runs while some shards are unavailable.
        pod["spec"].pop("initContainers", None)
        container = pod["spec"]["containers"][0]
        uri = next(argument for argument in container["args"] if argument.startswith("--uri="))
        if service:
            uri = re.sub(r"@[^.]+", f"@{service}", uri, count=1)
        prefix = [] if any(argument.startswith("--prefix=") for argument in arguments) else [f"--prefix={name}"]
        container["args"] = ["perf", kind, uri, *prefix, *arguments]
        # A load that outlives an interrupted caller ends at this deadline.
        pod["spec"] |= {"terminationGracePeriodSeconds": 300, "activeDeadlineSeconds": COMMAND_SECONDS}
        if machine:
            pod["spec"]["nodeName"] = machine
        self.kubectl("create", "--filename=-", stdin=json.dumps(pod))
        try:
            eventually(lambda: self.kubectl("logs", "--tail=1", name))
            follow = ["kubectl", "--namespace", self.namespace, "logs", "--follow", name]
            with tempfile.TemporaryFile("w+") as log, subprocess.Popen(follow, stdout=log, stderr=log) as follower:
                try:
                    yield Load(self, name, follower, log)
                finally:
                    follower.terminate()
        finally:
            self.kubectl("delete", "pod", name, "--ignore-not-found", "--wait=false")

    def perf(self, kind: str, *arguments: str) -> Json:
        with self.load(kind, *arguments) as load:
            return load.result()

    @contextmanager
    def under_load(self, rate: int, machine: str | None = None) -> Iterator[Json]:
        """Fails if a message that is confirmed while the block runs is lost. Afterwards, the value has the summary."""
        result: Json = {}
        shape = (f"--rate={rate}", "--queues=12", "--producers=3", "--consumers=3", "--until-stopped")
        recovery = ("--reconnect", "--tcp-timeout=10", "--patience=120")
        with self.load("throughput", *shape, *recovery, *CHECKED, machine=machine) as load:
            load.await_traffic()
            yield result
            load.await_traffic()
            self.kubectl("delete", "pod", load.pod, "--wait=false")
            result |= load.result()
        counts = {key: result[key] for key in ("confirmed", "received", "lost", "reconnects")}
        print(f"   {counts}, slowest confirm {result['confirm_latency_us']['max'] / 1e6:.1f} s", flush=True)


@dataclass(frozen=True)
class Load:
    release: Release
    pod: str
    follower: "subprocess.Popen[bytes]"
    log: IO[str]

    def await_traffic(self) -> None:
        """Waits until the latest progress line shows confirms and deliveries."""

        def check() -> None:
            line = self.release.kubectl("logs", "--tail=1", "--since=3s", self.pod)
            rates = dict(re.findall(r"(confirmed|received) +(\d+)/s", line))
            require(len(rates) == 2 and "0" not in rates.values(), f"no messages are flowing: {line}")

        eventually(check)

    def summary(self) -> Json:
        """Waits for the end of the load."""
        self.follower.wait()
        self.log.seek(0)
        lines = self.log.read().splitlines()
        summaries = [line for line in lines if line.startswith("{")]
        require(summaries, "`warren perf` ended without a summary:\n" + "\n".join(lines[-20:]))
        return dict(json.loads(summaries[-1]))

    def result(self) -> Json:
        """Waits for the end of the load, and returns its summary if its checks have passed."""
        summary = self.summary()
        faults = {key: summary[key] for key in FAULTS if summary.get(key)}
        require(summary["ok"], f"`warren perf {summary['load']}` failed: {faults}")
        return summary

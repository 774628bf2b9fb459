#!/usr/bin/env python3
"""Runs a quality gate, deploys an image, or runs a step of a blue/green release. Every pipeline calls this program.

The first check that fails prints the reason and ends the program with exit code 1.
"""

import argparse
import os
import re
import shlex
import signal
import subprocess
import sys
import time
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

from colours import Colour, Pair
from release import CHECKED, Failure, Release, eventually, require, run
from switch import Switch

DEPLOY = Path(__file__).resolve().parents[1]
# These series are 0 on a healthy node.
ALARMS = re.compile(r"^(?:rabbitmq_alarms_\w+|rabbitmq_unreachable_cluster_peers_count)\b.* [1-9]\d*$", re.MULTILINE)
INTERRUPTIONS = (signal.SIGINT, signal.SIGTERM)

Checks = Iterator[tuple[str, Callable[[], object]]]


def stream(*commands: list[str], cwd: Path) -> None:
    """Runs commands whose output belongs in the pipeline's log."""
    for command in commands:
        code = finish(command, cwd)
        require(code == 0, f"`{shlex.join(command)}` exited with {code}; its output is above")


def finish(command: list[str], cwd: Path) -> int:
    """Lets a command end gracefully at an interruption. A killed `tofu` would leave its state locked."""
    signals: list[int] = []
    previous = {number: signal.signal(number, lambda it, _: signals.append(it)) for number in INTERRUPTIONS}
    try:
        # In its own session, the command gets only one signal at Ctrl-C. A second would abort `tofu`.
        process = subprocess.Popen(command, cwd=cwd, stdin=subprocess.DEVNULL, start_new_session=True)
        while process.poll() is None and not signals:
            time.sleep(0.1)
        process.terminate()
        code = process.wait()
    except OSError as error:
        raise Failure(f"cannot run {command[0]}: {error}") from error
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
    require(not signals, "interrupted")
    return code


def dev(_: argparse.Namespace) -> Checks:
    """Checks the source code. It needs the Rust toolchain and the full Git history."""
    yield "lints and tests", lambda: stream(["cargo", "xtask", "check"], cwd=DEPLOY.parent)
    yield "contract check", lambda: stream(["cargo", "xtask", "contracts"], cwd=DEPLOY.parent)


def qa(arguments: argparse.Namespace) -> Checks:
    """Checks that a deployed release works and can be monitored."""
    release = Release(arguments.namespace, arguments.release)
    yield "smoke", lambda: smoke(release)
    yield "regression", lambda: regression(release)
    yield "monitoring", lambda: monitoring(release)


def acc(arguments: argparse.Namespace) -> Checks:
    """Checks a release that is configured like production. It restarts the nodes. The pipeline asks for approval."""
    release = Release(arguments.namespace, arguments.release)
    accepted = [f"--accept={check}" for check in arguments.accept]
    yield "security", lambda: release.warren("doctor", "--only=security", "--strict", *accepted)
    yield "performance", lambda: performance(release, arguments.rate, arguments.max_p99_ms)
    yield "complete flows", lambda: flows(release)


def deploy(arguments: argparse.Namespace) -> Checks:
    """Applies the environment's Terraform variables with a new image. A failure is never rolled back."""
    pair = Pair(f"warren-{arguments.environment}")
    yield "apply", lambda: apply(arguments, pair.active())
    yield "smoke", lambda: smoke(pair.active())


def prepare(arguments: argparse.Namespace) -> Checks:
    """Blue/green: installs an image as the idle colour, on new volumes. Clients are not affected."""
    pair = Pair(f"warren-{arguments.environment}")
    yield "retire", pair.retire
    yield "apply", lambda: apply(arguments, pair.idle(), f"-var=installation={uuid.uuid4()}")
    yield "smoke", lambda: smoke(pair.idle())


def switch(arguments: argparse.Namespace) -> Checks:
    """Blue/green: moves the clients and the messages to the colour that was installed last. Repeat it to resume."""
    yield "move", lambda: move(arguments, to_newer=True)


def back(arguments: argparse.Namespace) -> Checks:
    """Blue/green: moves the clients and the messages to the older colour, also during an unfinished switch."""
    yield "move", lambda: move(arguments, to_newer=False)


def retire(arguments: argparse.Namespace) -> Checks:
    """Blue/green: deletes the pods and volumes of the idle colour, unless it still has clients or messages."""
    yield "retire", lambda: Pair(arguments.namespace, arguments.release).retire(arguments.discard_messages)


def move(arguments: argparse.Namespace, to_newer: bool) -> None:
    pair = Pair(arguments.namespace, arguments.release)
    older, newer = pair.by_age()
    source, target = (older, newer) if to_newer else (newer, older)
    Switch(pair, source, target, arguments.finish_flags).run(arguments.timeout, arguments.accept_obstacles)


def smoke(release: Release) -> None:
    try:
        release.helm("test", "--logs")
    except Failure as failure:
        # Helm 4.2 and older do not print the log of an init container. An old image has none.
        logs = ("logs", f"--namespace={release.namespace}", f"{release.prefix}-test", "--container=check")
        reasons = f"{failure}\n{run('kubectl', *logs, codes=(0, 1))}"
        raise Failure(f"some queues are unavailable, or the release does not carry messages. {reasons}") from failure


def regression(release: Release) -> None:
    common = ("--messages=2000", "--patience=20", *CHECKED)
    release.perf("backlog", "--queues=4", *common)
    release.perf("throughput", "--queues=4", "--producers=4", "--queue-arg=x-queue-type=quorum", *common)
    release.perf("throughput", "--queue-arg=x-max-priority=5", "--mandatory", *common)
    release.perf("fanout", "--queues=4", *common)
    release.perf("throughput", "--messages=20", "--size=1m", "--patience=20", *CHECKED)


def monitoring(release: Release) -> None:
    # Replicas may still be moving after the deployment.
    eventually(release.require_healthy, seconds=120)
    for pod in release.pods():
        name = pod["metadata"]["name"]
        metrics = scrape(release, name)
        require(re.search(r"^warren_ready 1$", metrics, re.MULTILINE), f"{name} does not report warren_ready 1")
        require(not ALARMS.search(metrics), f"{name} reports {ALARMS.findall(metrics)}")
        require("\nwarren_backup_storage_up 0" not in metrics, f"{name} cannot use the backup storage")


def scrape(release: Release, pod: str) -> str:
    """Reads a pod's metrics through a forwarded port, which a NetworkPolicy does not block."""
    command = ["kubectl", "--namespace", release.namespace, "port-forward", pod, ":15692"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as forwarder:
        try:
            line = forwarder.stdout.readline() if forwarder.stdout else ""
            require(line.startswith("Forwarding from"), f"cannot forward the metrics port of {pod}")
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(f"http://{line.split()[2]}/metrics", timeout=30) as response:
                return str(response.read().decode())
        except OSError as error:
            raise Failure(f"cannot read the metrics of {pod}: {error}") from error
        finally:
            forwarder.terminate()


def performance(release: Release, rate: int, max_p99_ms: float) -> None:
    """Latency counts from each message's due time, so a cluster that cannot keep up fails too."""
    shape = ("--queues=12", "--producers=12", "--consumers=12", "--warmup=5", "--time=20", "--patience=60")
    result = release.perf("latency", f"--rate={rate}", *shape, *CHECKED)
    p99_ms = result["latency_us"]["p99"] / 1000
    print(f"   {result['receive_rate']:.0f} messages/s, p99 {p99_ms:.1f} ms")
    require(p99_ms <= max_p99_ms, f"at {rate} messages/s, p99 is {p99_ms:.1f} ms; the limit is {max_p99_ms} ms")


def flows(release: Release) -> None:
    """Takes a backup, rehearses its restore, and restarts every node, all while clients work."""
    eventually(release.require_healthy, seconds=120)
    zones = {node["zone"] for node in release.query("cluster", "status")["nodes"]}
    require(len(zones) >= 3, f"the nodes are not in three zones, but in {sorted(zones)}")
    with release.under_load(rate=200):
        backup = release.query("backup", "create")["name"]
        release.warren("backup", "verify", backup)
        release.warren("backup", "restore", backup, "--dry-run")
        release.kubectl("rollout", "restart", f"statefulset/{release.prefix}")
        release.kubectl("rollout", "status", f"statefulset/{release.prefix}", "--timeout=1h")
        eventually(release.require_healthy)


def apply(arguments: argparse.Namespace, release: Colour, *variables: str) -> None:
    environment, (repository, tag) = arguments.environment, arguments.image
    # The providers and the backend do not read KUBECONFIG.
    default = Path.home() / ".kube/config"
    if paths := os.environ.get("KUBECONFIG") or (str(default) if default.exists() else None):
        os.environ["KUBE_CONFIG_PATHS"] = paths
    else:
        os.environ["KUBE_IN_CLUSTER_CONFIG"] = "true"
    files = [DEPLOY / f"terraform/environments/{environment}.tfvars", *arguments.var_file]
    flags = [f"-var-file={file.resolve()}" for file in files]
    flags += [f"-var=image_repository={repository}", f"-var=image_tag={tag}", f"-var=colour={release.colour}"]
    workspace = environment if release.colour == "blue" else f"{environment}-green"
    stream(
        ["tofu", "init", "-input=false"],
        ["tofu", "workspace", "select", "-or-create", workspace],
        ["tofu", "apply", "-input=false", "-auto-approve", *flags, *variables],
        cwd=DEPLOY / "terraform/kubernetes",
    )


def repository_and_tag(image: str) -> tuple[str, str]:
    if match := re.fullmatch(r"([^@\s]+):([\w.-]+(?:@sha256:[0-9a-f]{64})?)", image):
        return match[1], match[2]
    raise argparse.ArgumentTypeError(f"expected REPOSITORY:TAG, not {image!r}")


def command_line() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    subparsers = parser.add_subparsers(dest="gate", required=True)
    gates = {}
    for gate in (dev, qa, acc, deploy, prepare, switch, back, retire):
        gates[gate] = subparsers.add_parser(gate.__name__, help=gate.__doc__, description=gate.__doc__)
        gates[gate].set_defaults(checks=gate)
    for gate in (qa, acc):
        gates[gate].add_argument("--namespace", default=f"warren-{gate.__name__}", help="default: %(default)s")
        gates[gate].add_argument("--release", default="warren", help="default: %(default)s")
    gates[acc].add_argument("--rate", type=int, default=20_000, help="messages per second; default: %(default)s")
    gates[acc].add_argument("--max-p99-ms", type=float, default=100, help="default: %(default)s")
    gates[acc].add_argument("--accept", action="append", default=[], metavar="CHECK", help="as for `warren doctor`")
    environments = sorted(path.stem for path in DEPLOY.glob("terraform/environments/*.tfvars"))
    for gate in (deploy, prepare):
        gates[gate].add_argument("environment", choices=environments)
        gates[gate].add_argument("--image", required=True, type=repository_and_tag, metavar="REPOSITORY:TAG")
        gates[gate].add_argument("--var-file", action="append", default=[], type=Path, help="overrides variables")
    for gate in (switch, back, retire):
        gates[gate].add_argument("--namespace", required=True)
        gates[gate].add_argument("--release", default="warren", help="the blue release; default: %(default)s")
    for gate in (switch, back):
        gates[gate].add_argument(
            "--timeout", type=int, default=3600, help="seconds to wait for the messages; default: %(default)s"
        )
        gates[gate].add_argument(
            "--accept-obstacles", action="store_true", help="continue if `warren migrate check` finds obstacles"
        )
        for flag in ("--accept-unverified", "--accept-differences"):
            gates[gate].add_argument(
                flag, action="append_const", const=flag, dest="finish_flags", help="as for `warren migrate finish`"
            )
        gates[gate].set_defaults(finish_flags=[])
    gates[retire].add_argument("--discard-messages", action="store_true", help="do not check that the colour is empty")
    return parser


def main() -> int:
    arguments = command_line().parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    for name, check in arguments.checks(arguments):
        print(f"== {arguments.gate}: {name}", flush=True)
        began = time.monotonic()
        try:
            check()
        except (Failure, KeyboardInterrupt) as failure:
            print(f"FAILED {arguments.gate}: {name}: {str(failure) or 'interrupted'}", file=sys.stderr)
            return 1
        print(f"   passed in {time.monotonic() - began:.0f} s", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())

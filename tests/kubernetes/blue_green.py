"""Releases blue/green under load, with the production values, through Terraform and as the pipeline's account."""

import json
import shutil
import subprocess
import tempfile
from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from colours import SWITCH_USER, Colour, Pair
from release import CHECKED, Json, eventually, require, run

from expectations import must_fail
from promotion import DEPLOY, deployer

NAMESPACE = "warren-colours"
PAIR = Pair(NAMESPACE)
BLUE, GREEN = PAIR.blue, PAIR.green
VARIABLES = """
environment      = "colours"
production       = true
blue_green       = true
definitions_file = "../environments/definitions.json"
timeout_seconds  = 600
values = {
  resources   = { requests = { cpu = "50m", memory = "256Mi" }, limits = { memory = "1Gi" } }
  persistence = { size = "8Gi" }
}
"""
# Kubernetes still gives the process two seconds to stop. For a real crash, pass --kill-pod.
FORCED_DELETION = f'kubectl --namespace {NAMESPACE} delete pod "$POD" --force --grace-period=0'
BACKLOG = 3000
LOAD_QUEUES = 3
# docs/operate/blue-green.md promises this per queue and failure.
DUPLICATES_MAX = 1001
SHOVEL = {"src-uri": "amqp://", "src-queue": "outbox", "dest-uri": "amqp://", "dest-queue": "sent"}


def blue_green(options: Namespace) -> None:
    with tempfile.TemporaryDirectory() as temporary, deployer(Path(temporary)) as account:
        copy = Path(shutil.copytree(DEPLOY, f"{temporary}/deploy", ignore=shutil.ignore_patterns(".terraform*")))
        (copy / "terraform/environments/colours.tfvars").write_text(VARIABLES)
        gate = [*account, str(copy / "pipelines/gate.py")]
        deploy, prepare = ([*gate, step, "colours", f"--image={options.image}"] for step in ("deploy", "prepare"))
        switch, back, retire = ([*gate, step, f"--namespace={NAMESPACE}"] for step in ("switch", "back", "retire"))

        show(deploy)
        bodies = fill_blue()
        show(prepare)
        with checked_load():
            kill_pod_and_interrupt(switch, options.kill_pod or FORCED_DELETION)
            must_fail("a switch is unfinished", *retire)
            GREEN.admin("policy", "clear", "hold")
            show(switch)
            require_moved(GREEN, BLUE, bodies)

            # Reversing an unfinished switch must not leave shovels in both directions.
            GREEN.admin("policy", "set", "hold", "^backlog", hold(BACKLOG * 2 // 3))
            BLUE.admin("user", "add", "deleted-in-green", stdin="a long password\n")
            must_fail("The switch is unfinished", *back, "--timeout=0")
            require(PAIR.active() == BLUE, "the clients are not back in blue")
            require("deleted-in-green" not in BLUE.admin("user", "list"), "blue has kept a deleted user")
            GREEN.admin("policy", "clear", "hold")
            show(switch)
            require_moved(GREEN, BLUE, bodies)

        BLUE.admin("message", "publish", "dead-letters", "left behind")
        must_fail("1 messages in queue 'dead-letters'", *retire)
        BLUE.admin("queue", "purge", "dead-letters")
        show(retire)
        require(not BLUE.pods() and not BLUE.claims(), "blue still has pods or volumes")
        show(prepare)
        require(PAIR.active() == GREEN, "the upgrade of blue has taken the Service back")
        show(switch)
        require_moved(BLUE, GREEN, bodies)
        uninstall([*account, "tofu", f"-chdir={copy}/terraform/kubernetes"])


def show(command: list[str]) -> None:
    """Runs a step, and prints its output without Terraform's."""
    lines = run(*command).splitlines()
    print(*(it for it in lines if it.startswith("== ") or (it[:3] == "   " and it[3:4] != " ")), sep="\n", flush=True)


def hold(length: int) -> str:
    """A policy that stalls the move of the backlog, so that no timing decides when the test interferes."""
    return json.dumps({"max-length": length, "overflow": "reject-publish"})


def backlog(colour: Colour) -> list[str]:
    messages = colour.admin("message", "get", "backlog-0", f"--count={BACKLOG * 3}", "--encoding=base64", "--json")
    return [it["payload"] for it in json.loads(messages)]


def fill_blue() -> set[str]:
    shape = (f"--messages={BACKLOG}", "--size=32", "--consumers=0", "--keep", "--patience=60", "--json")
    BLUE.perf("throughput", "--prefix=backlog", *shape, "--durable", "--persistent", "--confirm=500")
    BLUE.admin("policy", "set", "hold", "^backlog", hold(BACKLOG // 2))
    BLUE.admin("link", "set", "shovel", "users-own", json.dumps(SHOVEL))
    bodies = set(backlog(BLUE))
    require(len(bodies) == BACKLOG, f"the backlog has {len(bodies)} different messages")
    return bodies


@contextmanager
def checked_load() -> Iterator[None]:
    """Clients of the shared Service. A switch may reorder messages, but must lose none."""
    shape = ("--rate=60", f"--queues={LOAD_QUEUES}", "--producers=3", "--consumers=3", "--until-stopped")
    recovery = ("--reconnect", "--tcp-timeout=10", "--patience=120")
    with BLUE.load("throughput", *shape, *recovery, *CHECKED, service="warren") as load:
        load.await_traffic()
        yield
        load.await_traffic()
        BLUE.kubectl("delete", "pod", load.pod, "--wait=false")
        summary = load.summary()
    duplicates = sum(count for key, count in summary.items() if key.startswith("duplicated"))
    counts = {key: summary[key] for key in ("confirmed", "lost", "reordered", "reconnects")}
    print(f"   {counts}, {duplicates} duplicates, slowest confirm {summary['confirm_latency_us']['max'] / 1e6:.1f} s")
    require(not any(summary[key] for key in ("errors", "lost", "ghosts", "nacked")), f"the load has failed: {summary}")
    require(summary["reconnects"] and duplicates <= LOAD_QUEUES * DUPLICATES_MAX, f"unexpected counts: {summary}")


def kill_pod_and_interrupt(switch: list[str], kill: str) -> None:
    """Kills the green pod that moves the backlog while half of it has moved, and then kills the command."""

    def stalled_shovel() -> Json:
        require(process.poll() is None, "the switch has ended although half of the backlog cannot move")
        require(PAIR.active() == GREEN, "the Service still selects blue")
        found = [it for it in GREEN.listed("link") if it["name"] == "migrate:backlog-0" and it["pending"]]
        require(found, "the backlog's shovel has no messages in flight")
        return found[0]

    def containers() -> set[str]:
        return {it.get("containerID") for pod in GREEN.pods() for it in pod["status"].get("containerStatuses", [])}

    with subprocess.Popen(switch) as process:
        try:
            eventually(stalled_shovel)
            pod = stalled_shovel()["node"].removeprefix("warren@")
            before = containers()
            run("env", f"POD={pod}", "sh", "-c", kill)
            eventually(lambda: require(containers() != before, f"{pod} has not restarted"))
            eventually(GREEN.require_healthy)
            eventually(stalled_shovel)
        finally:
            process.kill()


def require_moved(target: Colour, source: Colour, bodies: set[str]) -> None:
    require(PAIR.active() == target and not PAIR.record(), f"the switch to {target} is not complete")
    require(not (leftovers := source.leftovers()), f"{source} still has {leftovers}")
    links = [[it["name"] for it in colour.listed("link")] for colour in (target, source)]
    require(links == [["users-own"], []], f"the user's shovel must run only in {target}: {links}")
    require(SWITCH_USER not in target.admin("user", "list") + source.admin("user", "list"), "the switch's user exists")
    found = backlog(target)
    print(f"   the backlog has {len(set(found))} of {len(bodies)} messages, and {len(found) - len(bodies)} duplicates")
    require(set(found) == bodies, f"{len(bodies - set(found))} messages of the backlog are lost")
    require(len(found) <= BACKLOG + DUPLICATES_MAX, "the backlog has too many duplicates")


def uninstall(tofu: list[str]) -> None:
    inputs = ("-var-file=../environments/colours.tfvars", "-var=image_repository=unused", "-var=image_tag=unused")
    for workspace, colour in (("colours-green", "green"), ("colours", "blue")):
        run(*tofu, "workspace", "select", workspace)
        run(*tofu, "destroy", "-auto-approve", *inputs, f"-var=colour={colour}")
        run(*tofu, "workspace", "select", "default")
        run(*tofu, "workspace", "delete", workspace)

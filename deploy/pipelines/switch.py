"""Moves the clients, the messages and the links of one colour to the other.

Invariants:
- Shovels never run in both directions, and a user's link never runs in both colours.
- The record exists from before the first message moves until after the last. Every step can be repeated.
"""

import json
import time
from collections.abc import Callable

import definitions
from colours import SWITCH_USER, Colour, Pair
from release import POLL_SECONDS, Failure, Json, eventually, require, run

# `warren migrate` exits with this code if it finds obstacles, or if messages remain.
EXIT_NO = 3
STEP_SECONDS = 120
START_SECONDS = 30
# The first and the longest wait of `warren migrate move`.
DRAIN_SECONDS = 20
DRAIN_SECONDS_MAX = 1280
ACCEPT_MQTT_LOSSES = "--accept-mqtt-losses"


def say(text: str) -> None:
    for line in text.splitlines():
        print(f"   {line}", flush=True)


def export(colour: Colour) -> Json:
    return dict(json.loads(colour.admin("definitions", "export", "--internal")))


def load(colour: Colour, file: Json, *flags: str) -> None:
    colour.admin("definitions", "import", "-", *flags, stdin=json.dumps(file))


def clear(colour: Colour, links: list[Json]) -> None:
    for link in links:
        colour.admin("link", "clear", f"--vhost={link['vhost']}", "--", link["component"], link["name"])


def patiently(step: Callable[[], object]) -> None:
    """Repeats a step, because a pod of either colour may restart at any time."""
    eventually(step, STEP_SECONDS)


class Switch:
    def __init__(self, pair: Pair, source: Colour, target: Colour, finish_flags: list[str]) -> None:
        self.pair, self.source, self.target, self.finish_flags = pair, source, target, finish_flags

    def run(self, timeout_seconds: int, accepts_obstacles: bool) -> None:
        if accepts_obstacles:
            self.finish_flags = [*self.finish_flags, ACCEPT_MQTT_LOSSES]
        record, is_selected = self.pair.record(), self.pair.active() == self.target
        if is_selected and not record:
            say(f"the clients already use {self.target}")
            return
        say(f"from {self.source} to {self.target}")
        if not record:
            self.check(accepts_obstacles)
        if not record or record["to"] != self.target.colour:
            # A reversed switch keeps the links that were stopped and have not been started again.
            record = {"to": self.target.colour, "links": record["links"] if record else [], "only_messages": False}
            self.pair.mark_used()
            self.pair.save(record)
        try:
            if not record["only_messages"]:
                self.move_clients()
                patiently(lambda: self.move_links(record))
                self.pair.save(record | {"links": [], "only_messages": True})
            self.move_messages(timeout_seconds)
            patiently(self.clean_up)
        except Failure as failure:
            raise Failure(
                f"{failure}\nThe switch is unfinished, and messages may wait in either colour. "
                "Complete it with `gate.py switch` or `gate.py back`."
            ) from failure
        self.source.kubectl("delete", "secret", self.pair.record_name)
        say(f"the clients use {self.target}")

    def check(self, accepts_obstacles: bool) -> None:
        """Copies the definitions and looks for obstacles. A failure does not affect clients."""
        patiently(self.target.require_healthy)
        early = [it["name"] for it in definitions.links(export(self.target))]
        require(not early, f"{self.target} already runs the links {early}; delete them with `warren link clear`")
        self.movable_links()

        file = self.copied_definitions()
        load(self.target, file)
        # A colour that was active before may have users, policies and bindings that have been deleted since.
        revocable = ("users", "permissions", "topic_permissions", "policies", "bindings")
        load(self.target, definitions.sections(file, *revocable), "--prune")
        load(self.target, definitions.without_links(self.released_definitions()))
        self.add_user()
        try:
            report = self.migrate("check", may_refuse=accepts_obstacles)
        except Failure:
            self.delete_user()
            raise
        # The rest of the report is about an import, which this program has done itself.
        say("\n".join(line for line in report.splitlines() if line.startswith("obstacle:")))

    def movable_links(self) -> list[Json]:
        """The links of the source's users. Fails if any of them cannot move."""
        file = export(self.source)
        obstacles = definitions.link_obstacles(file, self.source.listed("link"))
        require(not obstacles, "\n".join(["some links cannot move to the other colour:", *obstacles]))
        return definitions.links(file)

    def released_definitions(self) -> Json:
        """The definitions file in the target's values. The chart does not import it into an idle colour."""
        values = self.target.values()["definitions"]
        if values["existingSecret"]:
            return dict(json.loads(self.target.secret(values["existingSecret"], "definitions.json")))
        return dict(json.loads(values["json"].encode() or b"{}"))

    def add_user(self) -> None:
        secret = self.source.values()["auth"]["existingSecret"] or f"{self.pair.blue.name}-auth"
        password = self.source.secret(secret, "password").decode().rstrip("\r\n")
        everything = {"user": SWITCH_USER, "configure": ".*", "write": ".*", "read": ".*"}
        user = {"name": SWITCH_USER, "password": password, "tags": ["administrator"]}
        permissions = [everything | {"vhost": it["name"]} for it in self.source.listed("vhost")]
        load(self.source, {"users": [user], "permissions": permissions})

    def delete_user(self) -> None:
        for colour in (self.source, self.target):
            if any(it["name"] == SWITCH_USER for it in colour.listed("user")):
                colour.admin("user", "delete", SWITCH_USER)

    def migrate(self, *arguments: str, may_refuse: bool = False) -> str:
        """Runs in a pod of the source, where the HTTP API needs no TLS and so no certificate for this colour's name."""
        source, target = (it.get("configmap", it.prefix)["data"] for it in (self.source, self.target))
        return run(
            *("kubectl", "--namespace", self.source.namespace, "exec", "--container=warren"),
            *(f"{self.source.prefix}-{self.source.ready_pod()}", "--", "warren", "migrate", *arguments),
            *(f"--server={target['nodes-host']}", "--cluster-secret-file=/etc/warren/auth/cluster-secret"),
            *("--from=http://127.0.0.1:15672", f"--from-user={SWITCH_USER}", f"--from-amqp={source['shovel-uri']}"),
            codes=(0, EXIT_NO) if may_refuse else (0,),
        )

    def copied_definitions(self) -> Json:
        return definitions.with_present_expiries(definitions.lasting(export(self.source)), export(self.target))

    def copy(self, *sections: str) -> None:
        load(self.target, definitions.sections(self.copied_definitions(), *sections))

    def shovels(self) -> list[Json]:
        return [it for it in self.target.listed("link") if it["name"].startswith(definitions.MIGRATION_PREFIXES)]

    def start_shovels(self) -> None:
        # A switch in the other direction may be unfinished.
        file = export(self.source)
        clear(self.source, definitions.migration_shovels(file))
        for name in definitions.migration_records(file):
            self.source.admin("parameter", "clear", name)
        self.add_user()
        load(self.target, definitions.new_queues(definitions.lasting(file), export(self.target)))
        self.migrate("move", "--timeout=1s", may_refuse=True)
        eventually(self.require_running_shovels, START_SECONDS)

    def require_running_shovels(self) -> None:
        for shovel in self.shovels():
            # A clean start deletes the queue of an MQTT session, and `finish` reports what that loses.
            if shovel["name"].startswith("migrate:mqtt-subscription-") and "NOT_FOUND - no queue" in (
                shovel["error"] or ""
            ):
                continue
            # A blocked shovel has a full destination, which the consumers will empty.
            require(shovel["state"] in ("running", "blocked"), f"{shovel['name']}: {shovel['error'] or 'starting'}")

    def move_clients(self) -> None:
        # The shovels start first, so that a wrong certificate or NetworkPolicy is found before any client moves.
        patiently(self.start_shovels)
        self.pair.select(self.target)
        say(f"the Service selects {self.target}")
        patiently(self.close_clients)
        # Clients may have declared more since the check.
        patiently(lambda: self.copy("vhosts", "exchanges", "queues", "bindings"))

    def close_clients(self) -> None:
        """Fails if there were any, because they may return until every kube-proxy knows the new selector."""
        clients = self.source.clients()
        for user in sorted({it["user"] for it in clients}):
            self.source.admin("connection", "close", f"--of-user={user}", "--reason=blue/green switch")
        names = [it["name"] for it in clients[:10]]
        require(not clients, f"clients keep connecting to {self.source}, and must use the shared Service: {names}")

    def move_links(self, record: Json) -> None:
        running = self.movable_links()
        links = [*record["links"], *running, *definitions.links(self.released_definitions())]
        record["links"] = list({(it["vhost"], it["component"], it["name"]): it for it in links}.values())
        self.pair.save(record)
        clear(self.source, running)
        load(self.target, {"parameters": record["links"]})
        for link in record["links"]:
            say(f"{link['component']} '{link['name']}' in vhost '{link['vhost']}' now runs in {self.target}")

    def move_messages(self, timeout_seconds: int) -> None:
        deadline, is_retry, seconds = time.monotonic() + timeout_seconds, False, DRAIN_SECONDS
        while True:
            try:
                self.drain(is_retry, max(DRAIN_SECONDS, min(seconds, int(deadline - time.monotonic()))))
                return
            except Failure as failure:
                if time.monotonic() > deadline:
                    raise
                # The first line of a failed command only repeats its arguments.
                say(str(failure).partition("\n")[2] or str(failure))
            # Each attempt lists all queues, so many short ones would take quadratic time.
            is_retry, seconds = True, min(2 * seconds, DRAIN_SECONDS_MAX)
            time.sleep(POLL_SECONDS)

    def drain(self, is_retry: bool, seconds: int) -> None:
        """Its waits are limited, so that it reports progress and closes clients that have returned."""
        self.close_clients()
        if is_retry:
            self.start_shovels()
        self.migrate("move", f"--timeout={seconds}s")
        # Nothing was started if the source has no durable queue. Queues that take turns have only records.
        if self.shovels() or definitions.migration_records({"global_parameters": self.target.listed("parameter")}):
            say(self.migrate("finish", f"--timeout={2 * seconds}s", *self.supported_finish_flags()))
        self.close_clients()

    def supported_finish_flags(self) -> list[str]:
        """The source runs the command, and version 0.4.0 accepts MQTT losses without a flag."""
        is_known = ACCEPT_MQTT_LOSSES not in self.finish_flags or ACCEPT_MQTT_LOSSES in self.migrate("finish", "--help")
        return [it for it in self.finish_flags if is_known or it != ACCEPT_MQTT_LOSSES]

    def clean_up(self) -> None:
        self.delete_user()
        # The target's newest backup is from before the switch.
        self.target.admin("backup", "create")
        for leftover in self.source.leftovers():
            say(f"warning: {self.source} still has {leftover}")

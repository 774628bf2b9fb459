"""The two Helm releases of a blue/green pair, the Service that selects one of them, and the removal of the other."""

import base64
import json
from dataclasses import dataclass
from typing import Any

from release import Failure, Json, Release, require

INSTANCE = "app.kubernetes.io/instance"
# Marks the volume claims of a colour that may have received messages.
USED = "warren-used"
# The user of a switch's shovels. With its own user, their connections stay open when the clients' are closed.
SWITCH_USER = "blue-green"


@dataclass(frozen=True)
class Colour(Release):
    colour: str = "blue"

    def __str__(self) -> str:
        return f"{self.colour} (release {self.name})"

    def ready_pod(self) -> int:
        ready = [
            int(pod["metadata"]["name"].rpartition("-")[2])
            for pod in self.pods()
            if any(it["type"] == "Ready" and it["status"] == "True" for it in pod["status"].get("conditions", []))
        ]
        require(ready, f"{self} has no ready pod")
        return min(ready)

    def admin(self, *arguments: str, stdin: str = "") -> str:
        """Runs `warren` in any ready pod, so that a switch continues while a pod is down."""
        return self.warren(*arguments, pod=self.ready_pod(), stdin=stdin)

    def listed(self, noun: str) -> list[Json]:
        return list(json.loads(self.admin(noun, "list", "--json")))

    def values(self) -> Any:
        return json.loads(self.helm("get values", "--all", "--output=json"))

    def secret(self, name: str, key: str) -> bytes:
        return base64.b64decode(self.get("secret", name)["data"][key])

    def claims(self) -> list[Json]:
        return list(self.get("persistentvolumeclaims", self.selector)["items"])

    def clients(self) -> list[Json]:
        return [it for it in self.listed("connection") if it["user"] not in (SWITCH_USER, "(link)")]

    def leftovers(self) -> list[str]:
        """Describes the clients and messages that would be lost together with this colour."""
        clients = [f"the connection {it['name']} of user '{it['user']}'" for it in self.clients()]
        return clients + [
            f"{it.get('messages') or 'an unknown number of'} messages in queue '{it['name']}' of vhost '{it['vhost']}'"
            for it in self.listed("queue")
            if it.get("messages") != 0
        ]


class Pair:
    def __init__(self, namespace: str, name: str = "warren") -> None:
        self.blue, self.green = Colour(namespace, name, "blue"), Colour(namespace, f"{name}-green", "green")
        self.record_name = f"{name}-switch"

    def find(self, kind: str, name: str) -> Any:
        return json.loads(self.blue.kubectl("get", kind, name, "--ignore-not-found", "--output=json") or "null")

    def active(self) -> Colour:
        """The colour that receives new connections. Before the first installation, that is blue."""
        service = self.find("service", self.blue.prefix)
        return self.green if service and service["spec"]["selector"][INSTANCE] == self.green.name else self.blue

    def idle(self) -> Colour:
        return self.blue if self.active() == self.green else self.green

    def select(self, colour: Colour) -> None:
        patch = json.dumps({"spec": {"selector": {INSTANCE: colour.name}}})
        self.blue.kubectl("patch", "service", self.blue.prefix, "--type=merge", f"--patch={patch}")

    def require_enabled(self) -> None:
        require(
            self.find("service", f"{self.blue.name}-blue"),
            f"the namespace {self.blue.namespace} has no release {self.blue.name} that allows blue/green; "
            "deploy it with blue_green = true, or with the chart's blueGreen.colour=blue",
        )

    def by_age(self) -> list[Colour]:
        """The older and the newer colour. Unlike "active" and "idle", these roles do not change during a switch."""
        self.require_enabled()

        def installed_at(colour: Colour) -> str:
            claims = colour.claims()
            require(claims, f"{colour} is retired or was never installed; run `gate.py prepare`")
            return str(min(claim["metadata"]["creationTimestamp"] for claim in claims))

        return sorted((self.blue, self.green), key=installed_at)

    def record(self) -> Json | None:
        """The state of the unfinished switch, if there is one."""
        secret = self.find("secret", self.record_name)
        return dict(json.loads(base64.b64decode(secret["data"]["state"]))) if secret else None

    def save(self, record: Json) -> None:
        # It is a Secret, because the URIs of shovels contain passwords.
        data = {"state": base64.b64encode(json.dumps(record).encode()).decode()}
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": self.record_name}, "data": data}
        self.blue.kubectl("apply", "--server-side", "--filename=-", stdin=json.dumps(secret))

    def mark_used(self) -> None:
        for colour in (self.blue, self.green):
            colour.kubectl("annotate", "persistentvolumeclaims", colour.selector, "--overwrite", f"{USED}=true")

    def retire(self, discards_messages: bool = False) -> None:
        """Deletes the idle colour's nodes and data. Its release stays, because blue's owns the Service."""
        self.require_enabled()
        require(not self.record(), "a switch is unfinished; complete it with `gate.py switch` or `gate.py back`")
        idle = self.idle()
        if not (claims := idle.claims()):
            print(f"   {idle} has no volumes", flush=True)
        elif not discards_messages:
            require_empty(idle, is_used=any(USED in it["metadata"].get("annotations", {}) for it in claims))
        # Without the mark, an interrupted run can be repeated although the pods are gone.
        idle.kubectl("annotate", "persistentvolumeclaims", idle.selector, f"{USED}-")
        idle.kubectl("delete", "statefulset", idle.prefix, "--ignore-not-found", "--cascade=foreground", "--wait=false")
        # The preStop hook would wait a minute for a majority that is no longer needed.
        idle.kubectl("delete", "pods", idle.selector, "--grace-period=1")
        idle.kubectl("delete", "statefulset", idle.prefix, "--ignore-not-found")
        idle.kubectl("delete", "persistentvolumeclaims", idle.selector)


def require_empty(colour: Colour, is_used: bool) -> None:
    advice = "To delete it anyway, run `gate.py retire --discard-messages`."
    try:
        leftovers = colour.leftovers()
    except Failure as failure:
        # A colour that has never started must be replaceable.
        require(not is_used, f"cannot check that {colour} is empty: {failure}\n{advice}")
        return
    require(not leftovers, f"{colour} still has {', '.join(leftovers[:10])}. {advice}")

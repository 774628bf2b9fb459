"""Syncs the chart in GitOps mode in the order that Argo CD uses, with `helm template` and `kubectl apply`."""

import secrets
from argparse import Namespace
from dataclasses import dataclass

from release import Release, eventually, require, run

from chart import CHART, RATE, fill_backlog, image_values, require_intact


@dataclass(frozen=True)
class Application(Release):
    """A release that Helm only renders."""

    image: str = ""

    def render(self, replicas: int, *arguments: str) -> str:
        values = f"--set=gitOps.enabled=true,auth.existingSecret=credentials,replicas={replicas}"
        return self.helm("template", CHART, values, *image_values(self.image), *arguments)

    def hooks(self) -> str:
        return self.render(3, "--show-only=templates/test.yaml")

    def sync(self, replicas: int) -> None:
        """Runs the PreSync hook to its end, and only then applies the other objects."""

        def require_finished() -> None:
            status = self.get("job", "warren-shrink")["status"]
            require(status.get("succeeded") or status.get("failed"), "the hook is still running")

        hook = self.render(replicas, "--show-only=templates/shrink-hook.yaml")
        require("helm.sh/hook: pre-upgrade" in hook, "Argo CD would not run the hook before a sync")
        self.kubectl("create", "--filename=-", stdin=hook)
        eventually(require_finished, seconds=900)
        require(self.get("job", "warren-shrink")["status"].get("succeeded"), self.kubectl("logs", "job/warren-shrink"))
        self.kubectl("delete", "job", "warren-shrink")
        self.kubectl("apply", "--filename=-", stdin=self.render(replicas, "--no-hooks"))
        eventually(self.require_healthy, seconds=600)

    def pod_ids(self) -> set[str]:
        return {pod["metadata"]["uid"] for pod in self.pods()}


def gitops(options: Namespace) -> None:
    application = Application("warren-gitops", image=options.image)
    require(application.render(5) == application.render(5), "two renderings differ")
    run("kubectl", "create", "namespace", application.namespace)
    keys = (f"--from-literal={key}={secrets.token_hex(16)}" for key in ("password", "cluster-secret"))
    application.kubectl("create", "secret", "generic", "credentials", *keys)

    # The hook of the first sync finds no cluster.
    application.sync(5)
    fill_backlog(application)
    pods = application.pod_ids()
    application.sync(5)
    require(pods == application.pod_ids(), "a sync without a change has restarted pods")

    # The load logs in with the password from the Secret.
    with application.under_load(RATE):
        application.sync(3)
        eventually(lambda: require(len(application.pods()) == 3, "the surplus pods still run"))
        eventually(lambda: require_intact(application), seconds=600)
    application.warren("cluster", "check", "--redundancy")

    # The hook must not keep a sync from repairing a cluster that is down.
    application.kubectl("scale", "statefulset/warren", "--replicas=0")
    eventually(lambda: require(not application.pods(), "pods still run"))
    application.sync(3)
    eventually(lambda: require_intact(application))

    application.kubectl("delete", "--filename=-", stdin=application.render(3, "--no-hooks"))
    run("kubectl", "delete", "namespace", application.namespace)

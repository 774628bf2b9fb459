"""Tests the two images of docker/Dockerfile on a Docker engine. Build them first, as in docs/start/docker.md.

The engine needs a Debian mirror, because one test installs a package.
"""

import argparse
import sys
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "deploy/pipelines"))

from release import Failure, eventually, require, run  # noqa: E402

# Each step is common in public Dockerfiles that extend RabbitMQ's image.
DERIVED = """
RUN apt-get update && apt-get install -y curl jq wget
COPY init.sh /init.sh
RUN chmod +x ./init.sh
RUN curl -fsS file:///init.sh > $RABBITMQ_HOME/plugins/rabbitmq_delayed_message_exchange.ez \\
    && chown rabbitmq:rabbitmq /opt/rabbitmq/plugins/rabbitmq_delayed_message_exchange.ez
RUN rabbitmq-plugins enable --offline rabbitmq_delayed_message_exchange rabbitmq_mqtt
RUN rabbitmq-plugins enable rabbitmq_web_stomp_examples
ENV RABBITMQ_PID_FILE=/var/lib/rabbitmq/mnesia/rabbitmq
HEALTHCHECK --interval=2s --start-period=2m CMD curl -f http://localhost:15672
CMD ["./init.sh"]
"""
INIT = """#!/bin/sh
(rabbitmqctl wait --timeout 120 $RABBITMQ_PID_FILE && rabbitmqctl add_vhost scripted) &
exec rabbitmq-server
"""


@contextmanager
def container(*arguments: str) -> Iterator[str]:
    name = run("docker", "run", "--detach", "--network=none", *arguments).strip()
    try:
        yield name
    except Failure as failure:
        log = run("sh", "-c", f"docker logs --tail=20 {name} 2>&1")
        raise Failure(f"{failure}\nThe container's log ends with:\n{log}") from failure
    finally:
        run("docker", "rm", "--force", "--volumes", name)


def shell(name: str, command: str) -> str:
    return run("docker", "exec", name, "bash", "-o", "pipefail", "-c", command)


def inspect(name: str, field: str) -> str:
    return run("docker", "inspect", "--format={{" + field + "}}", name).strip()


def await_health(name: str) -> None:
    eventually(lambda: require(inspect(name, ".State.Health.Status") == "healthy", "the container is not healthy"))


def require_graceful_stop(name: str) -> None:
    run("docker", "stop", "-t", "60", name)
    require(inspect(name, ".State.ExitCode") == "0", "the node has not stopped gracefully")


def derived_image_installs_packages_and_plugins(options: argparse.Namespace) -> None:
    image = f"warren-derived:{uuid.uuid4().hex}"
    with tempfile.TemporaryDirectory() as context:
        Path(context, "Dockerfile").write_text(f"FROM {options.drop_in_image}{DERIVED}")
        Path(context, "init.sh").write_text(INIT)
        run("docker", "build", "--force-rm", f"--tag={image}", context)
    try:
        with container(image) as name:
            await_health(name)
            vhosts = "curl -fsS --user guest:guest http://localhost:15672/api/vhosts | jq -r '.[].name'"
            eventually(lambda: require("scripted" in shell(name, vhosts).split(), "the script's vhost is missing"))
            shell(name, "nc -z localhost 1883 && nc -z localhost 15674")
            require("GNU Wget" in shell(name, "wget --version"), "BusyBox hides the installed wget")
            require_graceful_stop(name)
    finally:
        run("docker", "rmi", image)


def drop_in_image_runs_as_rabbitmq_and_keeps_its_plugins(options: argparse.Namespace) -> None:
    """Docker creates a directory if the file that it should mount is missing."""
    with container("--tmpfs=/etc/rabbitmq/rabbitmq.conf", options.drop_in_image) as name:
        eventually(lambda: shell(name, "rabbitmq-diagnostics -q ping"))
        require(shell(name, "stat -c %u /proc/1").strip() == "999", "the node does not run as user 999")
        shell(name, "warren cluster status && wget -q -O /dev/null http://localhost:15672")
        shell(name, "! nc -z localhost 61613 && rabbitmq-plugins enable rabbitmq_stomp && nc -z localhost 61613")
        shell(name, "rabbitmq-plugins enable rabbitmq_stream_management && nc -z localhost 5552")
        shell(name, "rabbitmq-streams add_super_stream invoices")
        require_graceful_stop(name)
        run("docker", "start", name)
        eventually(lambda: shell(name, "nc -z localhost 61613"))


def minimal_image_has_no_shell_and_needs_no_privileges(options: argparse.Namespace) -> None:
    with container("--read-only", "--cap-drop=ALL", options.image) as name:
        await_health(name)
        require(inspect(name, ".Config.User") == "10001:10001", "the user has changed")
        for program in ("sh", "apt-get", "curl", "rabbitmqctl", "docker-entrypoint.sh"):
            run("docker", "exec", name, program, codes=(126, 127))
        require_graceful_stop(name)


def images_deliver_messages(options: argparse.Namespace) -> None:
    for image in (options.image, options.drop_in_image):
        with container(image) as name:
            eventually(partial(run, "docker", "exec", name, "warren", "health", "--ready"))
            run("docker", "exec", name, "warren", "perf", "throughput", "--messages=1000")
            require_graceful_stop(name)


def images_have_the_licence_and_the_notices(options: argparse.Namespace) -> None:
    for image in (options.image, options.drop_in_image):
        with container(image) as name, tempfile.TemporaryDirectory() as copy:
            run("docker", "cp", f"{name}:/usr/share/doc/warren/.", copy)
            for file, text in (("copyright", b"Apache License"), ("third-party-notices", b"tokio")):
                require(text in Path(copy, file).read_bytes(), f"{file} is incomplete in {image}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--image", default="warren:local", help="default: %(default)s")
    parser.add_argument("--drop-in-image", default="warren:rabbitmq", help="default: %(default)s")
    options = parser.parse_args()
    failures = 0
    for test in (
        derived_image_installs_packages_and_plugins,
        drop_in_image_runs_as_rabbitmq_and_keeps_its_plugins,
        images_deliver_messages,
        images_have_the_licence_and_the_notices,
        minimal_image_has_no_shell_and_needs_no_privileges,
    ):
        try:
            test(options)
            print(f"ok {test.__name__}", flush=True)
        except Failure as failure:
            print(f"FAILED {test.__name__}: {failure}", flush=True)
            failures += 1
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())

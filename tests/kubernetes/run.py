"""Tests the chart, the Terraform module and the quality gates on the cluster in KUBECONFIG.

Use a test cluster with three zones and a default StorageClass. The scenarios create and delete the namespaces
warren-scenarios, warren-promotion, warren-colours, warren-gitops and warren-operator, cordon Nodes, and need about 45
volumes. The namespaces are kept after a failure.
"""

import argparse
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "deploy/pipelines"))

from release import Failure  # noqa: E402

import blue_green  # noqa: E402
import chart  # noqa: E402
import gitops  # noqa: E402
import promotion  # noqa: E402
import rabbitmq_operator  # noqa: E402

# These scenarios install their own releases.
STANDALONE = {
    "promotion": promotion.promotion,
    "blue-green": blue_green.blue_green,
    "gitops": gitops.gitops,
    "rabbitmq-operator": rabbitmq_operator.rabbitmq_operator,
}
SCENARIOS = {scenario.__name__.replace("_", "-"): scenario for scenario in chart.SCENARIOS} | STANDALONE


def main() -> int:
    parser = argparse.ArgumentParser(prog="cargo xtask kubernetes", description=__doc__)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=f"default: {' '.join(SCENARIOS)}")
    parser.add_argument("--image", default="warren:local", help="an image that the Nodes have or can pull")
    parser.add_argument("--next-image", help="the image to upgrade to; default: the same")
    parser.add_argument("--drop-in-image", default="warren:rabbitmq", help="the image with RabbitMQ's commands")
    parser.add_argument(
        "--stop-node", metavar="COMMAND", help="powers off the Node in $NODE; default: cordon it and kill its pods"
    )
    parser.add_argument("--start-node", metavar="COMMAND", help="powers on the Node in $NODE")
    parser.add_argument(
        "--kill-pod", metavar="COMMAND", help="sends SIGKILL to Warren in the pod $POD; default: force its deletion"
    )
    parser.add_argument("--rolling-changes", type=int, default=10, metavar="COUNT", help="default: %(default)s")
    parser.add_argument(
        "--max-confirm-seconds", type=float, default=2, help="the limit during rolling changes; default: %(default)s"
    )
    parser.add_argument("--keep", action="store_true", help="keep the release, and use it if it exists")
    options = parser.parse_args()
    if unknown := set(options.scenarios) - set(SCENARIOS):
        parser.error(f"unknown scenarios: {', '.join(sorted(unknown))}")
    if bool(options.stop_node) != bool(options.start_node):
        parser.error("--stop-node and --start-node need each other")

    names = options.scenarios or list(SCENARIOS)
    if not options.keep and "install" not in names and not set(names) <= set(STANDALONE):
        names.insert(0, "install")
    for name in names:
        print(f"== {name}", flush=True)
        began = time.monotonic()
        try:
            if name in STANDALONE and not options.keep:
                chart.uninstall()
            SCENARIOS[name](options)
        except Failure as failure:
            print(f"FAILED {name}: {failure}", file=sys.stderr)
            return 1
        print(f"   passed in {time.monotonic() - began:.0f} s", flush=True)
    if not options.keep:
        chart.uninstall()
    return 0


if __name__ == "__main__":
    sys.exit(main())

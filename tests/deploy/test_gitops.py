"""Checks the chart's GitOps mode and the Argo CD example. `cargo xtask kubernetes gitops` applies the mode."""

from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from test_chart import CHART, PRODUCTION, render
from tools import DEPLOY, REPOSITORY, WARREN, run

APPLICATION = yaml.safe_load((DEPLOY / "argocd/application.yaml").read_text())
GITOPS = "--set=gitOps.enabled=true,auth.existingSecret=auth"


def shrink_pod(objects: dict[str, Any]) -> Any:
    return objects["Job/warren-shrink"]["spec"]["template"]["spec"]


def test_two_renderings_are_identical_and_contain_no_secret() -> None:
    first, second = (render(GITOPS, PRODUCTION, "--set=tls.existingSecret=tls") for _ in range(2))
    assert first == second
    assert "Secret" not in {it["kind"] for it in first.values()}
    assert render() != render(), "the default mode generates a password"


def test_example_renders_in_gitops_mode_with_a_hook_that_argo_cd_runs_before_a_sync(tmp_path: Path) -> None:
    source = APPLICATION["spec"]["source"]
    assert REPOSITORY / source["path"] == CHART and "releaseName" not in source["helm"]
    (tmp_path / "values.yaml").write_text(yaml.safe_dump(source["helm"]["valuesObject"]))
    objects = render(f"--values={tmp_path}/values.yaml", release=APPLICATION["metadata"]["name"])
    for it in objects.values():
        kubernetes_validate.validate(it, "1.34", strict=True)
    assert "pre-upgrade" in objects["Job/warren-shrink"]["metadata"]["annotations"]["helm.sh/hook"].split(",")
    # One hook annotation of Argo CD would make it ignore those of Helm.
    assert "argocd.argoproj.io/hook" not in str(objects)
    # Nothing that the hook mounts exists before the first sync.
    assert all((it.get("secret") or it["configMap"])["optional"] for it in shrink_pod(objects)["volumes"])


@pytest.mark.parametrize(("deployed", "shrinks"), [(None, False), (1, False), (3, False), (5, True)])
def test_hook_needs_the_cluster_only_for_a_shrink(deployed: int | None, shrinks: bool, tmp_path: Path) -> None:
    if deployed:
        (tmp_path / "size").write_text(render(GITOPS, f"--set=replicas={deployed}")["ConfigMap/warren"]["data"]["size"])
    [container] = shrink_pod(render(GITOPS, "--set=replicas=3"))["containers"]
    arguments = [it.replace("/etc/warren/deployed", str(tmp_path)) for it in container["args"]]
    # Without credentials, the command fails before it opens a connection.
    result = run(WARREN, *arguments, "--timeout=1", f"--data-dir={tmp_path}", check=False)
    assert (result.returncode, "certificate" in result.stderr) == (int(shrinks), shrinks), result.stderr

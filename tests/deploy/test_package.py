"""Checks the systemd unit and the output of `cargo xtask package`."""

import json
import os
from pathlib import Path

import pytest

from tools import DEPLOY, WARREN, run

# systemd rates a unit's exposure from 0 to 100. A network service cannot reach 0.
EXPOSURE_MAX = 20


def test_unit_is_valid_and_hardened(tmp_path: Path) -> None:
    unit = tmp_path / "warren.service"
    unit.write_text((DEPLOY / "package/warren.service").read_text().replace("/usr/bin/warren", "/bin/true"))
    # An unknown key is only a warning.
    assert "warren.service" not in run("systemd-analyze", "verify", "--man=no", unit).stderr
    run("systemd-analyze", "security", "--offline=true", f"--threshold={EXPOSURE_MAX}", unit)


def test_unit_lets_the_allocator_read_the_overcommit_setting() -> None:
    assert "\nProcSubset=" not in (DEPLOY / "package/warren.service").read_text()


def test_packaged_configuration_is_valid() -> None:
    assert run(WARREN, "start", "--check", "--config", DEPLOY / "package/warren.toml").stderr == ""


@pytest.mark.long
def test_notices_of_the_images_name_the_dependencies(tmp_path: Path) -> None:
    directory = tmp_path / "doc/warren"
    run(os.environ["XTASK_BIN"], "notices", directory)
    assert "Apache License" in (directory / "copyright").read_text()
    assert "Tokio Contributors" in (directory / "third-party-notices").read_text()


@pytest.mark.long
def test_archives_are_reproducible_and_contain_a_stripped_working_binary_and_its_sbom(tmp_path: Path) -> None:
    for output in (tmp_path, tmp_path / "again"):
        run(os.environ["XTASK_BIN"], "package", "--binary", WARREN, "--output", output)
    assert (tmp_path / "SHA256SUMS").read_text() == (tmp_path / "again/SHA256SUMS").read_text()
    run("sha256sum", "--check", "SHA256SUMS", cwd=tmp_path)
    [deb], [tarball], [sbom] = (tmp_path.glob(pattern) for pattern in ("*.deb", "*.tar.gz", "*.cdx.json"))
    run("dpkg-deb", "--raw-extract", deb, tmp_path / "deb")
    run("tar", "--extract", "--file", tarball, "--strip-components=1", "--one-top-level=tar", cwd=tmp_path)

    for prefix in (tmp_path / "deb/usr", tmp_path / "tar"):
        assert run(prefix / "bin/warren", "--version").stdout == run(WARREN, "--version").stdout
        assert ".symtab" not in run("readelf", "--sections", prefix / "bin/warren").stdout
        assert (prefix / "share/man/man1/warren-start.1.gz").exists()
        assert (prefix / "share/doc/warren/sbom.cdx.json").read_text() == sbom.read_text()
        notices = (prefix / "share/doc/warren/third-party-notices").read_text()
        assert "Tokio Contributors" in notices and "\ncriterion " not in notices
    assert "libc6 (>=" in run("dpkg-deb", "--field", deb, "Depends").stdout
    assert "glibc >= 2." in run("rpm", "--query", "--requires", "--package", *tmp_path.glob("*.rpm")).stdout
    assert (tmp_path / "deb/lib/systemd/system/warren.service").exists()

    components = json.loads(sbom.read_text())["components"]
    names = {component["name"] for component in components}
    assert {"tokio", "raft", "preact"} <= names and not {"xtask", "esbuild", "criterion"} & names
    assert all(component["licenses"][0]["expression"] for component in components)

"""Lints and type-checks the scripts of the deployment files and of their tests."""

import re
import sys
from pathlib import Path

import pytest

from tools import run, source_files

SETTINGS = Path(__file__).with_name("pyproject.toml")
DIRECTORIES = ("deploy", *(f"tests/{it}" for it in "auth deploy differential docker kubernetes package".split()))
PYTHON = [path for path in source_files(*DIRECTORIES) if path.suffix == ".py"]


def test_shell_scripts_pass_shellcheck() -> None:
    files = source_files("deploy", "docker", ".ci", "xtask", "tests/deploy", "tests/kubernetes")
    scripts = [path for path in files if path.suffix == ".sh" or re.match(rb"#!.*sh\n", path.read_bytes())]
    run("shellcheck", *scripts)


@pytest.mark.parametrize("directory", sorted({path.parent for path in PYTHON}), ids=lambda path: path.name)
def test_python_passes_ruff_and_mypy(directory: Path) -> None:
    files = [path for path in PYTHON if path.parent == directory]
    for tool in (
        ["ruff", "format", "--no-cache", "--diff", f"--config={SETTINGS}"],
        ["ruff", "check", "--no-cache", f"--config={SETTINGS}"],
        ["mypy", f"--cache-dir={sys.prefix}/mypy-cache", f"--config-file={SETTINGS}"],
    ):
        run(sys.executable, "-m", *tool, *files, cwd=directory)

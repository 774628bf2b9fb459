"""Installs each archive or package in a scratch root, and serves the README's example from it.

`cargo xtask platforms --run` calls this program. It needs root, because the packages create a user.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

README = Path(__file__).resolve().parents[2] / "README.md"
# In its own namespaces, a test can use the default ports, and leaves no process or mount behind.
UNSHARE = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
# The programs that the packages' scripts use. They are copied from this machine.
PROGRAMS = ["/bin/sh", "getent", "groupadd", "useradd", "install", "chown", "chmod"]
PACKAGE_SECONDS = 300


def run(*command: str | Path) -> str:
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, f"{command} failed:\n{result.stdout}{result.stderr}"
    return result.stdout


def libraries(program: str | Path) -> list[str]:
    return re.findall(r"(/\S+) \(0x", subprocess.run(["ldd", program], capture_output=True, text=True).stdout)


def copy_into(root: Path, files: list[str]) -> None:
    for file in files:
        target = root / file.lstrip("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, target)


def prepare(root: Path, programs: list[str]) -> None:
    root.chmod(0o755)
    for directory in ("dev", "etc", "proc", "var/lib/dpkg", "var/log", "var/tmp"):
        (root / directory).mkdir(parents=True)
    (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\n")
    for name in programs:
        program = shutil.which(name)
        assert program, f"{name} is not installed"
        copy_into(root, [program, *libraries(program)])
    for device in ("dev/null", "dev/urandom"):
        (root / device).touch()
        run("mount", "--bind", f"/{device}", root / device)
    run("mount", "--types", "proc", "proc", root / "proc")
    run("ip", "link", "set", "lo", "up")


def serve_example(root: Path, unit: str, emulator: list[str]) -> None:
    """Runs the unit's command as the unit's user."""
    settings = dict(re.findall(r"^(\w+)=(.*)", (root / unit).read_text(), re.MULTILINE))
    example = re.search(r"```python\n(.*?)```\s*```text output\n(.*?)```", README.read_text(), re.DOTALL)
    assert example, "the README has no Python example with its output"
    # Only a package that was built with --binary can need libraries.
    copy_into(root, libraries(root / "usr/bin/warren"))
    as_user = ["chroot", f"--userspec={settings['User']}:{settings['Group']}", str(root), *emulator]
    node = subprocess.Popen([*as_user, *settings["ExecStart"].split()], stdout=subprocess.PIPE, text=True)
    assert node.stdout and any(line.startswith("ready") for line in node.stdout), "the node did not start"
    assert run(sys.executable, "-c", example[1]) == example[2]
    assert "greetings" in run(*as_user, "/usr/bin/warren", "queue", "list")
    node.terminate()
    node.communicate()
    assert node.returncode == 0, f"the node exited with {node.returncode}"


def check_archive(root: Path, archive: Path, emulator: list[str]) -> None:
    """Follows docs/start/installation.md, and creates the data directory as systemd would."""
    flags = ["--strip-components=1", "--no-overwrite-dir", "--keep-directory-symlink"]
    run("tar", "--extract", "--file", archive, "--directory", root / "usr", *flags)
    for command in (
        "useradd --system --user-group --home-dir /var/lib/warren --shell /usr/sbin/nologin warren",
        "install -d -m 0750 -g warren /etc/warren",
        "install -m 0640 -g warren /usr/share/doc/warren/warren.toml /etc/warren/warren.toml",
        "install -d -m 0700 -o warren -g warren /var/lib/warren",
    ):
        run("chroot", root, *command.split())
    serve_example(root, "usr/share/doc/warren/warren.service", emulator)


def check_package(root: Path, package: Path, emulator: list[str]) -> None:
    # The root has the programs of the dependencies, but no record of their packages.
    if package.suffix == ".deb":
        manager = ["dpkg", f"--root={root}", f"--log={root}/var/log/dpkg.log", "--force-depends,architecture"]
        install = [*manager, "--install", str(package)]
        reinstall = install
        remove = [*manager, "--purge", "warren"]
        # Both packages have the same script, so only one begins with an existing group.
        run("chroot", root, "groupadd", "--system", "warren")
        unit = "lib/systemd/system/warren.service"
    else:
        manager = ["rpm", f"--root={root}", "--nodeps"]
        install = [*manager, "--install", "--ignorearch", str(package)]
        reinstall = [*manager, "--reinstall", "--ignorearch", str(package)]
        remove = [*manager, "--erase", "warren"]
        unit = "usr/lib/systemd/system/warren.service"
    assert "systemctl enable" in run(*install)

    configuration = root / "etc/warren/warren.toml"
    edited = f"{configuration.read_text()}# edited\n"
    configuration.write_text(edited)
    advice = run(*reinstall)
    assert "systemctl restart" in advice and "systemctl enable" in advice
    assert configuration.read_text() == edited, "the upgrade replaced the configuration"
    assert configuration.parent.stat().st_mode & 0o777 == 0o750, "other users can read the configuration"
    serve_example(root, unit, emulator)

    run(*remove)
    assert not (root / "usr/bin/warren").exists()
    assert any((root / "var/lib/warren").iterdir()), "removing the package deleted the data"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", nargs="+", type=Path)
    parser.add_argument("--emulator", help="the QEMU program for a foreign architecture")
    parser.add_argument("--root", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    emulator = [arguments.emulator] if arguments.emulator else []
    if arguments.root:
        [file] = arguments.files
        prepare(arguments.root, PROGRAMS + emulator)
        check = check_archive if file.suffix == ".gz" else check_package
        check(arguments.root, file, emulator)
        return
    environment = {name: value for name, value in os.environ.items() if name in ("PATH", "QEMU_CPU")}
    for file in arguments.files:
        with tempfile.TemporaryDirectory() as root:
            flags = [f"--root={root}", *(f"--emulator={name}" for name in emulator)]
            command = [*UNSHARE, sys.executable, __file__, *flags, file.resolve()]
            subprocess.run(command, env=environment, umask=0o022, timeout=PACKAGE_SECONDS, check=True)
        print(f"ok {file.name}", flush=True)


if __name__ == "__main__":
    main()

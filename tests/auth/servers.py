"""Starts brokers and providers on loopback ports."""

import os
import random
import shutil
import signal
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl

WARREN = os.environ["WARREN_BIN"]
HOST = "127.0.0.1"
Form = dict[str, str]
# The kernel could assign one of its own ports twice, or to a connection, before a server binds it.
PORTS = iter(range(random.randrange(10_000, 14_000), 15_000))


def free_port() -> int:
    for port in PORTS:
        with suppress(OSError), socket.create_server((HOST, port)):
            return port
    raise RuntimeError("the tests have used all their ports")


def eventually(condition: Callable[[], object], seconds: float = 120) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.1)


def accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


@contextmanager
def process(command: list[str], log: Path, variables: Form | None = None) -> Iterator[subprocess.Popen[bytes]]:
    environment = {**os.environ, **(variables or {})}
    with log.open("ab") as file:
        child = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=environment, start_new_session=True
        )
    try:
        yield child
    finally:
        if child.poll() is None:
            os.killpg(child.pid, signal.SIGKILL)
            child.wait()


@dataclass
class Broker:
    directory: Path
    ports: dict[str, int]
    pid: int

    def command(self, *words: str, stdin: str = "", password: str = "") -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "WARREN_DATA_DIR": str(self.directory / "data"), "WARREN_PASSWORD": password}
        return subprocess.run(
            [WARREN, *words], input=stdin, env=environment, capture_output=True, text=True, timeout=60
        )

    def has_stored(self, secret: str) -> bool:
        """Whether the log, the audit log or any data file contains the text."""
        self.command("audit")
        files = [self.directory / "log", *(self.directory / "data").rglob("*")]
        return any(secret.encode() in path.read_bytes() for path in files if path.is_file())


@contextmanager
def warren(directory: Path, settings: str) -> Iterator[Broker]:
    ports = {name: free_port() for name in ("amqp", "http", "metrics", "cluster", "mqtt", "stomp")}
    listeners = "".join(f"{name}.listeners.tcp.default = {HOST}:{ports[name]}\n" for name in ("mqtt", "stomp"))
    (directory / "rabbitmq.conf").write_text(f"warren.protocols = mqtt,stomp\n{listeners}{settings}")
    command = [WARREN, "start", f"--config={directory}/rabbitmq.conf", f"--data-dir={directory}/data"]
    command += [f"--{name}-addr={HOST}:{ports[name]}" for name in ("amqp", "http", "metrics", "cluster")]
    log = directory / "log"
    with process(command, log) as child:
        eventually(lambda: child.poll() is not None or f" amqp={HOST}" in log.read_text())
        assert child.poll() is None, log.read_text()
        yield Broker(directory, ports, child.pid)


@contextmanager
def rabbitmq(directory: Path, settings: str) -> Iterator[Broker]:
    programs = os.environ["WARREN_RABBITMQ"]
    ports = {name: free_port() for name in ("amqp", "http", "epmd", "cluster")}
    (directory / "plugins").write_text("[rabbitmq_management,rabbitmq_auth_backend_oauth2].")
    (directory / "rabbitmq.conf").write_text(
        f"listeners.tcp.default = {HOST}:{ports['amqp']}\ndistribution.listener.interface = {HOST}\n"
        f"management.tcp.ip = {HOST}\nmanagement.tcp.port = {ports['http']}\n{settings}"
    )
    variables = {
        **dict.fromkeys(("HOME", "RABBITMQ_MNESIA_BASE", "RABBITMQ_LOG_BASE"), str(directory)),
        "PATH": f"{programs}:{os.environ['PATH']}",
        "ERL_EPMD_ADDRESS": HOST,
        "ERL_EPMD_PORT": str(ports["epmd"]),
        "RABBITMQ_DIST_PORT": str(ports["cluster"]),
        "RABBITMQ_NODENAME": "auth@localhost",
        "RABBITMQ_CONFIG_FILE": f"{directory}/rabbitmq.conf",
        "RABBITMQ_ENABLED_PLUGINS_FILE": f"{directory}/plugins",
        # Otherwise the script starts the server in a process group of its own.
        "RUNNING_UNDER_SYSTEMD": "true",
    }
    log = directory / "log"
    with process(["epmd"], log, variables), process(["rabbitmq-server"], log, variables) as child:
        eventually(lambda: child.poll() is not None or accepts(ports["amqp"]))
        assert child.poll() is None, log.read_text()
        yield Broker(directory, ports, child.pid)


@contextmanager
def web_service(respond: Callable[[str, Form], tuple[int, str]], tls: ssl.SSLContext | None = None) -> Iterator[str]:
    """Yields the service's URL. `respond` gets the path with its query, and the posted form."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            form = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            status, body = respond(self.path, dict(parse_qsl(form, keep_blank_values=True)))
            self.send_response(status)
            self.send_header("Content-Length", str(len(body.encode())))
            self.end_headers()
            self.wfile.write(body.encode())

        do_POST = do_GET

        def log_message(self, format: str, *arguments: object) -> None:
            pass

    with ThreadingHTTPServer((HOST, 0), Handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"{'https' if tls else 'http'}://{HOST}:{server.server_port}"
        finally:
            server.shutdown()


def service_settings(url: str) -> str:
    return "".join(f"auth_http.{it}_path = {url}/{it}\n" for it in ("user", "vhost", "resource", "topic"))


SLAPD = shutil.which("slapd", path=f"{os.environ['PATH']}:/usr/sbin")


@contextmanager
def slapd(directory: Path, entries: str) -> Iterator[tuple[int, int, subprocess.Popen[bytes]]]:
    """Yields the plain port, the TLS port and the process of Debian's OpenLDAP."""
    assert SLAPD, "slapd is not installed"
    (directory / "ldap").mkdir()
    request = "req -x509 -newkey rsa:2048 -nodes -keyout ldap.key -out ldap.pem -subj /CN=ldap -addext"
    names = f"subjectAltName=IP:{HOST},DNS:ldap.test"
    subprocess.run(["openssl", *request.split(), names], cwd=directory, check=True, capture_output=True)
    lines = [
        "include /etc/ldap/schema/core.schema",
        "modulepath /usr/lib/ldap",
        "moduleload back_mdb",
        # Like Active Directory, the server accepts a DN with an empty password, and drops idle connections.
        "allow bind_anon_dn",
        "idletimeout 1",
        f"referral ldap://{HOST}/",
        f"TLSCertificateFile {directory}/ldap.pem",
        f"TLSCertificateKeyFile {directory}/ldap.key",
        "database mdb",
        "suffix o=test",
        f"directory {directory}/ldap",
        "access to * by self write by users read by anonymous auth",
    ]
    config = directory / "slapd.conf"
    config.write_text("\n".join(lines) + "\n")
    subprocess.run([SLAPD, "-T", "add", "-f", config], input=entries, text=True, check=True)
    plain, tls = free_port(), free_port()
    urls = f"ldap://{HOST}:{plain} ldaps://{HOST}:{tls}"
    with process([SLAPD, "-d", "0", "-f", str(config), "-h", urls], directory / "slapd.log") as child:
        eventually(lambda: accepts(tls), 30)
        yield plain, tls, child

"""Measures logins, memory and publishing of external users. WARREN_BIN must be a release build.

Usage: measure.py [ROUNDS LOGINS USERS]
"""

import json
import os
import socket
import struct
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from statistics import median

from servers import HOST, Broker, service_settings, warren, web_service
from tokens import encode, key_settings, token

ROUNDS, LOGINS, USERS = map(int, sys.argv[1:] or ("3", "3000", "100000"))


def frame(method: int, arguments: bytes) -> bytes:
    return struct.pack(">BHIHH", 1, 0, len(arguments) + 4, 10, method) + arguments + b"\xce"


TUNE_OK, OPEN, OPEN_OK = frame(31, struct.pack(">HIH", 1, 131072, 0)), frame(40, b"\1/\0\0"), frame(41, b"\0")


def log_in(broker: Broker, passwords: Iterable[str]) -> None:
    for password in passwords:
        response = f"\0guest\0{password}".encode()
        start_ok = frame(11, b"\0\0\0\0\5PLAIN" + len(response).to_bytes(4) + response + b"\5en_US")
        with socket.create_connection((HOST, broker.ports["amqp"])) as client:
            # A reset frees the port at once.
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            replies = []
            for request in (b"AMQP\0\0\x09\1", start_ok, TUNE_OK + OPEN, frame(50, b"\0\xc8\0\0\0\0\0")):
                client.sendall(request)
                replies.append(client.recv(4096))
            assert replies[2] == OPEN_OK, replies


def cpu_seconds(broker: Broker) -> float:
    fields = Path(f"/proc/{broker.pid}/stat").read_text().split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def settled_mib(broker: Broker) -> float:
    time.sleep(12)
    return int(Path(f"/proc/{broker.pid}/status").read_text().split("RssAnon:")[1].split()[0]) / 1024


def measure(broker: Broker) -> None:
    figures: dict[str, list[float]] = {}
    tokens = [token(sub=f"user-{number}") for number in range(LOGINS)]
    for _ in range(ROUNDS):
        for name, passwords in (("cached password", ["guest"] * LOGINS), ("new RS256 token", tokens)):
            before = cpu_seconds(broker)
            log_in(broker, passwords)
            figures.setdefault(f"CPU per login, {name}, µs", []).append((cpu_seconds(broker) - before) / LOGINS * 1e6)
    figures["memory before the token users, MiB"] = [settled_mib(broker)]
    # HMAC keeps the time for signing short.
    log_in(broker, (token(alg="HS256", key="shared", sub=f"device-{number}") for number in range(USERS)))
    figures[f"memory after {USERS:,} token users, MiB"] = [settled_mib(broker)]
    for _ in range(ROUNDS):
        for name, login in (("internal user", "guest:guest"), ("token", f"x:{token()}"), ("HTTP backend", "ann:x")):
            uri = f"amqp://{login}@{HOST}:{broker.ports['amqp']}/%2F"
            result = broker.command("perf", "throughput", "--warmup=1", "--time=3", "--json", f"--uri={uri}")
            figures.setdefault(f"messages per second, {name}", []).append(json.loads(result.stdout)["receive_rate"])
    for name, values in figures.items():
        print(f"| {name} | {median(values):,.1f} ({min(values):,.1f}..{max(values):,.1f}) |")


def main() -> None:
    with tempfile.TemporaryDirectory() as name, web_service(lambda _path, _form: (200, "allow")) as url:
        settings = key_settings(Path(name)) + "auth_backends.3 = http\n"
        settings += f"auth_oauth2.signing_keys.shared = {json.dumps({'kty': 'oct', 'k': encode(b'shared')})}\n"
        settings += service_settings(url)
        with warren(Path(name), settings) as broker:
            measure(broker)


if __name__ == "__main__":
    main()

"""Runs deploy/gateway/haproxy.cfg in HAProxy, in front of a real node."""

import http.client
import json
import ssl
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest

from servers import LOGIN, PASSWORD, USER, Node, eventually, free_port, servers
from tools import DEPLOY, run

pytestmark = pytest.mark.long

RATE = 30
WEBSOCKETS = {"WEB_MQTT": "mqtt", "WEB_STOMP": "v12.stomp", "WEB_AMQP": "amqp"}


@dataclass
class Gateway:
    port: int
    certificate: Path
    node: Node

    def request(
        self, method: str, path: str, headers: Mapping[str, str] = {}, body: object = None, client: str = "127.0.0.1"
    ) -> tuple[http.client.HTTPResponse, bytes]:
        trust = ssl.create_default_context(cafile=self.certificate)
        connection = http.client.HTTPSConnection("localhost", self.port, context=trust, source_address=(client, 0))
        try:
            connection.request(method, path, None if body is None else json.dumps(body), dict(headers))
            response = connection.getresponse()
            return response, response.read()
        finally:
            connection.close()


@pytest.fixture(params=["plain node", "node with TLS"])
def gateway(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Gateway]:
    pem = tmp_path / "localhost.pem"
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "-"]
    name = ["-subj", "/CN=localhost", "-addext", "subjectAltName=DNS:localhost"]
    pem.write_text(run("openssl", "req", "-x509", *key, *name).stdout)
    port, https = free_port(), free_port()
    with servers(tmp_path) as started:
        settings = {
            "WARREN_MANAGEMENT_TRUSTED_PROXIES": "127.0.0.1",
            "WARREN_MANAGEMENT_SSL_PORT": str(https),
            "WARREN_MANAGEMENT_SSL_CERTFILE": str(pem),
            "WARREN_PROTOCOLS": "web-mqtt,web-stomp,web-amqp",
        }
        for protocol in WEBSOCKETS:
            settings |= {f"WARREN_{protocol}_{kind}_PORT": str(free_port()) for kind in ("TCP", "SSL")}
            settings[f"WARREN_{protocol}_SSL_CERTFILE"] = str(pem)
        node = started.node("n1", settings)
        node.await_ready()
        environment = {
            "GATEWAY_ADDRESS": f"127.0.0.1:{port}",
            "GATEWAY_CERTIFICATE": str(pem),
            "GATEWAY_NODES": "localhost",
            "GATEWAY_METRICS_PORT": str(node.metrics),
            "GATEWAY_RATE": str(RATE),
        }
        if request.param == "plain node":
            environment["GATEWAY_HTTP_PORT"] = str(node.http)
        else:
            environment |= {"GATEWAY_HTTPS_PORT": str(https), "GATEWAY_CA": str(pem)}
        kind = "SSL" if "GATEWAY_CA" in environment else "TCP"
        environment |= {f"GATEWAY_{it}_PORT": settings[f"WARREN_{it}_{kind}_PORT"] for it in WEBSOCKETS}
        # The name is in the hosts file, so the test needs no name server.
        config = tmp_path / "haproxy.cfg"
        config.write_text(
            (DEPLOY / "gateway/haproxy.cfg").read_text().replace(" resolvers system", " resolve-prefer ipv4")
        )
        started.start("haproxy", "haproxy", "-f", config, env=environment)
        gateway = Gateway(port, pem, node)
        eventually("the gateway", lambda: gateway.request("GET", "/", client="127.0.0.9")[0].status == 200)
        yield gateway


def test_console_and_api_work_over_tls(gateway: Gateway) -> None:
    page, html = gateway.request("GET", "/")
    assert b"<html" in html and page.headers["Strict-Transport-Security"]
    assert gateway.request("GET", "/api/overview")[0].status == 401

    browser = {"Origin": f"https://localhost:{gateway.port}", "X-Warren-Console": "1"}
    login, _ = gateway.request("POST", "/api/session", browser, {"username": USER, "password": PASSWORD})
    assert "; Secure" in login.headers["Set-Cookie"]
    browser["Cookie"] = login.headers["Set-Cookie"].split(";")[0]
    # The gateway must not decode the slashes.
    assert gateway.request("PUT", "/api/queues/%2F/a%2Fb", browser, {"durable": True})[0].status == 201
    assert gateway.node.api("GET", "queues/%2F/a%2Fb")["name"] == "a/b"


def test_websocket_reaches_the_port_of_its_subprotocol(gateway: Gateway) -> None:
    upgrade = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13"}
    upgrade["Sec-WebSocket-Key"] = "A" * 22 + "=="
    for name in WEBSOCKETS.values():
        response, _ = gateway.request("GET", "/ws", {**upgrade, "Sec-WebSocket-Protocol": name})
        assert (response.status, response.headers["Sec-WebSocket-Protocol"]) == (101, name)


def test_audit_log_ignores_the_address_that_a_client_claims(gateway: Gateway) -> None:
    claim = {**LOGIN, "X-Forwarded-For": "192.0.2.7"}
    assert gateway.request("PUT", "/api/vhosts/shop", claim, {}, client="127.0.0.2")[0].status == 201
    records = eventually(
        "the record", lambda: gateway.node.cli("audit", "--json", "--action", "vhost", "--object", "shop").stdout
    )
    # Warren records a forwarded loopback address as 0.0.0.0. Without the header it would record the gateway's.
    assert json.loads(records)["source"]["ip"] == "0.0.0.0"


def test_client_above_the_rate_gets_429_while_others_are_served(gateway: Gateway) -> None:
    responses = (gateway.request("GET", "/", client="127.0.0.2") for _ in range(100 * RATE))
    served, (refusal, body) = next((i, it) for i, it in enumerate(responses) if it[0].status != 200)
    assert (refusal.status, refusal.headers["Retry-After"]) == (429, "10") and served >= RATE - 1
    assert json.loads(body)["error"] == "too_many_requests"
    assert gateway.request("GET", "/api/overview", LOGIN, client="127.0.0.3")[0].status == 200

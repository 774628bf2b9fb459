"""Tokens in every protocol, their renewal and expiry, key rotation, and the console's sign-on."""

import hashlib
import json
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import pytest

from clients import CONSOLE, GUEST, allows, bearer, connect, http, is_reported_down, mqtt, prepare, stomp
from servers import Broker, Form, eventually, warren, web_service
from tokens import BASE, EVERYTHING, encode, jwk, key_settings, pem, token

ADMINISTRATOR = f"{EVERYTHING} mq.tag:administrator"


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[Broker]:
    with warren(tmp_path, key_settings(tmp_path)) as started:
        prepare(started)
        yield started


def test_token_works_everywhere_until_it_expires_or_is_renewed(broker: Broker) -> None:
    short = token(ADMINISTRATOR, exp=time.time() + 15)
    expiring, renewed = connect(broker, "", short), connect(broker, "", short)
    renewed.update_secret(token(), "test")
    with mqtt(broker, "x", short) as (code, device), stomp(broker, "x", short) as (frame, browser):
        assert (code, frame) == (0, b"CONNECTED")
        assert http(broker, "PUT /api/vhosts/new", bearer(short), {}).status == 201
        assert broker.command("user", "list", "--user=x", password=short).returncode == 0
        assert device.recv(1) == b""
        assert b"credential expired" in browser.recv(4096)
    with pytest.raises(Exception, match="credential expired"):
        expiring.sleep(30)
    assert http(broker, "GET /api/whoami", bearer(short)).status == 401
    assert broker.command("user", "list", "--user=x", password=short).returncode != 0
    renewed.channel().queue_purge("q")
    with pytest.raises(Exception, match="New secret was refused"):
        renewed.update_secret(token(sub="bob"), "test")
    assert not allows(broker, short, "x", "open /")
    assert not any(broker.has_stored(part) for part in short.split(".")[1:])


def test_token_user_owns_nothing_of_the_internal_user_with_its_name(broker: Broker) -> None:
    secret = token("mq.tag:policymaker mq.read:prod/*", sub="guest")
    namesake = bearer(secret)
    assert http(broker, "POST /api/session", CONSOLE, {"username": "guest", "password": "guest"}).status == 200
    with connect(broker, "guest", "guest") as internal:
        eventually(lambda: http(broker, "GET /api/connections", GUEST).json())
        for path in ("connections", "connections/username/guest", "users/guest/sessions"):
            assert http(broker, f"GET /api/{path}", namesake).json() == []
        assert http(broker, "DELETE /api/connections/username/guest", namesake).status == 204
        internal.channel()
    assert [it["name"] for it in http(broker, "GET /api/vhosts", namesake).json()] == ["prod"]
    assert http(broker, "DELETE /api/queues/prod/q", namesake).status == 401
    shovel = {"src-uri": "amqp://", "src-queue": "q", "dest-uri": "amqp:///prod", "dest-queue": "q"}
    assert "no access" in http(broker, "PUT /api/parameters/shovel/prod/s", namesake, {"value": shovel}).text
    assert http(broker, "PUT /api/user-limits/guest/max-connections", GUEST, {"value": 0}).status == 204
    assert allows(broker, "", secret, "get prod q")
    assert http(broker, "GET /api/user-limits/guest", namesake).status == 401
    eventually(lambda: broker.has_stored('"domain":"oauth2:mq"'))


def test_explain_names_the_claim_and_the_scope(broker: Broker) -> None:
    words = ("auth", "explain", "--permission=read", "--queue=q")
    allowed = broker.command(*words, stdin=token("mq.read:*/q*"))
    assert allowed.returncode == 0 and "allowed by oauth2: the scope 'read:*/q*' matches" in allowed.stdout
    refused = broker.command(*words, stdin=token(aud="other"))
    assert refused.returncode == 1 and "the claim 'aud' is \"other\"" in refused.stdout


def test_explain_reports_an_unchecked_topic_permission(broker: Broker) -> None:
    for flags, is_incomplete in (
        ("--permission=write --exchange=amq.topic", True),
        ("--permission=read --exchange=amq.topic", True),
        ("--permission=configure --exchange=amq.topic", False),
        ("--permission=write --exchange=amq.topic --routing-key=a", False),
        ("--permission=write --exchange=amq.direct", False),
    ):
        allowed = broker.command("auth", "explain", *flags.split(), stdin=token())
        assert allowed.returncode == 0 and ("was not checked" in allowed.stdout) == is_incomplete, allowed.stdout


def test_explain_checks_routing_keys_only_for_topic_exchanges(broker: Broker) -> None:
    for exchange, code in (("amq.direct", 0), ("amq.topic", 1)):
        flags = ("--permission=write", f"--exchange={exchange}", "--routing-key=a")
        assert broker.command("auth", "explain", *flags, stdin=token("mq.write:*/*")).returncode == code


def test_explain_names_common_mistakes(broker: Broker) -> None:
    for flag, secret, cause in (
        ("--api", token("mq.read:*/*"), "needs the tag management"),
        ("--login=ann", f"Bearer {token()}", "not a bare JSON Web Token"),
        ("--vhost=/", token("openid"), "additional_scopes_key"),
        ("--vhost=/", token("mq.read://q"), "%2F"),
    ):
        refused = broker.command("auth", "explain", flag, stdin=secret)
        assert refused.returncode == 1 and cause in refused.stdout, refused.stdout


def test_ed25519_key_in_pem_form_works_if_its_algorithm_is_listed(tmp_path: Path) -> None:
    with warren(tmp_path, f"{key_settings(tmp_path)}auth_oauth2.algorithms.1 = EdDSA") as broker:
        assert allows(broker, "", token(alg="EdDSA", key="ed"), "open /")


def test_replaced_key_file_applies_without_a_restart(broker: Broker) -> None:
    (broker.directory / "rsa.pem").write_bytes(pem("other"))
    eventually(lambda: allows(broker, "", token(key="other", kid="rsa"), "open /"))
    assert not allows(broker, "", token(), "open /")


class Provider:
    """Unlike oidc-provider-mock, it enforces PKCE, rotates keys and issues JWT access tokens."""

    url, key, challenge, status, issued = "", "rsa", "", 200, 0

    def respond(self, path: str, form: Form) -> tuple[int, str]:
        if path == "/jwks_uri":
            return self.status, json.dumps({"keys": [jwk(self.key)]})
        if path != "/token_endpoint":
            urls = {name: f"{self.url}/{name}" for name in ("jwks_uri", "token_endpoint", "authorization_endpoint")}
            return self.status, json.dumps({"issuer": self.url, **urls})
        proof = encode(hashlib.sha256(form.get("code_verifier", "").encode()).digest())
        if proof != self.challenge and form.get("refresh_token") != f"refresh-{self.issued}":
            return 400, '{"error": "invalid_grant"}'
        self.issued += 1
        access = token(ADMINISTRATOR, iss=self.url, exp=time.time() + 600 * self.issued)
        return 200, json.dumps({"access_token": access, "refresh_token": f"refresh-{self.issued}"})


@pytest.fixture
def discovered(tmp_path: Path) -> Iterator[tuple[Provider, Broker]]:
    provider = Provider()
    console = "management.oauth_enabled = true\nmanagement.oauth_client_id = console\n"
    with web_service(provider.respond) as provider.url:
        with warren(tmp_path, f"{BASE}{console}auth_oauth2.issuer = {provider.url}") as started:
            yield provider, started


def test_discovered_keys_rotate_and_an_outage_is_reported(discovered: tuple[Provider, Broker]) -> None:
    provider, broker = discovered
    old, new = (token(key=key, iss=provider.url) for key in ("rsa", "other"))
    assert allows(broker, "", old, "open /") and not allows(broker, "", token(iss="other"), "open /")
    provider.key = "other"
    assert allows(broker, "", new, "open /") and not allows(broker, "", old, "open /")
    provider.status = 500
    assert http(broker, "GET /api/whoami", bearer(old)).status == 503
    assert allows(broker, "", new, "open /") and allows(broker, "guest", "guest", "open /")
    assert is_reported_down(broker, "oauth2") and "status 500" in broker.command("doctor").stdout


def test_sign_on_needs_the_verifier_and_renews_until_it_is_revoked(discovered: tuple[Provider, Broker]) -> None:
    provider, broker = discovered
    request = {"id": "mq", "redirect_uri": "http://localhost/", "code": "code"}
    start = http(broker, "POST /api/sign-on", CONSOLE, request).json()
    provider.challenge = dict(parse_qsl(urlsplit(start["url"]).query))["code_challenge"]
    assert http(broker, "POST /api/sign-on-code", CONSOLE, {**request, "verifier": "wrong"}).status == 403
    first = http(broker, "POST /api/sign-on-code", CONSOLE, {**request, "verifier": start["verifier"]})
    browser = {**CONSOLE, "Cookie": first.cookie}
    replies = [first, *(http(broker, "POST /api/sign-on-renewal", browser) for _ in range(2))]
    ends = [reply.json()["expires_at"] for reply in replies]
    assert ends[0] < ends[1] < ends[2] and not broker.has_stored("refresh-3")
    assert http(broker, "DELETE /api/users/ann/sessions", GUEST).status == 204
    assert http(broker, "GET /api/session", browser).status == 401

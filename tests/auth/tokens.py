"""Signs tokens with OpenSSL, independently of Warren's code."""

import base64
import hmac
import json
import time
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa, utils

KEYS: dict[str, Any] = {
    "rsa": rsa.generate_private_key(65537, 2048),
    "other": rsa.generate_private_key(65537, 2048),
    "p256": ec.generate_private_key(ec.SECP256R1()),
    "p384": ec.generate_private_key(ec.SECP384R1()),
    "ed": ed25519.Ed25519PrivateKey.generate(),
}
EVERYTHING = "mq.configure:*/* mq.write:*/*/* mq.read:*/*/*"
BASE = "auth_backends.1 = internal\nauth_backends.2 = oauth2\nauth_oauth2.resource_server_id = mq\n"


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def pem(key: str) -> bytes:
    public = KEYS[key].public_key()
    return bytes(public.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo))


def jwk(key: str) -> dict[str, str]:
    modulus = KEYS[key].public_key().public_numbers().n.to_bytes(256)
    return {"kty": "RSA", "use": "sig", "kid": key, "n": encode(modulus), "e": "AQAB"}


def key_settings(directory: Path) -> str:
    """Writes every public key except for `other`, and returns the settings that trust them."""
    settings = BASE
    for key in sorted(KEYS.keys() - {"other"}):
        (directory / f"{key}.pem").write_bytes(pem(key))
        settings += f"auth_oauth2.signing_keys.{key} = {directory}/{key}.pem\n"
    return settings


def signature(message: bytes, algorithm: str, key: str) -> Any:
    digest = {"384": hashes.SHA384(), "512": hashes.SHA512()}.get(algorithm[2:], hashes.SHA256())
    match algorithm[:2]:
        case "RS":
            return KEYS[key].sign(message, padding.PKCS1v15(), digest)
        case "PS":
            return KEYS[key].sign(message, padding.PSS(padding.MGF1(digest), digest.digest_size), digest)
        case "ES":
            numbers = utils.decode_dss_signature(KEYS[key].sign(message, ec.ECDSA(digest)))
            return b"".join(number.to_bytes(digest.digest_size) for number in numbers)
        case "Ed":
            return KEYS[key].sign(message)
        case "HS":
            return hmac.digest(pem(key) if key in KEYS else key.encode(), message, digest.name)
    return b""


def token(scope: object = EVERYTHING, alg: str = "RS256", key: str = "rsa", kid: str = "", **claims: object) -> str:
    """A claim that is `None` is left out."""
    claims = {"sub": "ann", "aud": "mq", "exp": int(time.time()) + 7200, "scope": scope, **claims}
    parts = [{"alg": alg, "kid": kid or key}, {name: value for name, value in claims.items() if value is not None}]
    message = ".".join(encode(json.dumps(part).encode()) for part in parts)
    return f"{message}.{encode(signature(message.encode(), alg, key))}"

"""A token service (docs.docker.com/registry/spec/auth) for a real registry."""

from __future__ import annotations

import base64
import datetime
import json
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from aiohttp import web
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature

from eagle_node.security.certificates import issue
from tests.support import write
from tests.support.images import Image, push
from tests.support.origin import Origin, scripted_origin
from tests.support.pulls import REPOSITORY
from tests.support.registry import Credentials, Registry
from tests.support.site import Site, site

SERVICE = "test-registry"
ISSUER = "test-issuer"


class TokenService:
    """Issues tokens; who may do what is in ``permissions``, by user name (empty: anonymous)."""

    def __init__(self) -> None:
        now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
        self.signer = issue(f"CN={ISSUER}", (now - day, now + day))
        self.origin = Origin()
        self.permissions: dict[str, dict[str, list[str]]] = {}
        """By user, by repository: allowed actions."""
        self.passwords: dict[str, str] = {}
        self.refresh_tokens: dict[str, str] = {}
        """User by refresh token."""
        self.issued: list[str] = []
        """Tokens so far."""

    @property
    def realm(self) -> str:
        """URL to put into challenges."""
        return f"{self.origin.url}/token"

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """``GET /token`` with Basic or anonymous, or ``POST`` (OAuth 2) with a refresh token or a
        password."""
        if request.method == "POST":
            form = await request.post()
            if form["grant_type"] == "password":
                user = self._user(str(form["username"]), str(form["password"]))
            else:
                user = self.refresh_tokens.get(str(form["refresh_token"]))
            scopes = str(form["scope"]).split()
            name = "access_token"
        else:
            user = self._basic_user(request.headers.get("Authorization"))
            scopes = request.query.getall("scope", [])
            name = "token"
        if user is None:
            return web.json_response({"errors": [{"code": "UNAUTHORIZED"}]}, status=401)
        return web.json_response({name: self.token(user, scopes), "expires_in": 300})

    def token(self, user: str, scopes: list[str], *, age_s: float = 0.0) -> str:
        """A JSON web token that was issued ``age_s`` ago, valid for five minutes."""
        issued = int(time.time() - age_s)
        chain = self.signer.certificate.public_bytes(serialization.Encoding.DER)
        header = {"typ": "JWT", "alg": "ES256", "x5c": [base64.b64encode(chain).decode()]}
        claims = {
            "iss": ISSUER,
            "sub": user,
            "aud": SERVICE,
            "exp": issued + 300,
            "nbf": issued - 10,
            "iat": issued,
            "jti": str(time.monotonic_ns()),
            "access": [each for scope in scopes for each in self._access(user, scope)],
        }
        signed = ".".join(_base64url(json.dumps(part).encode()) for part in (header, claims))
        signature = self.signer.private_key.sign(signed.encode(), ec.ECDSA(hashes.SHA256()))
        r, s = decode_dss_signature(signature)
        token = f"{signed}.{_base64url(r.to_bytes(32, 'big') + s.to_bytes(32, 'big'))}"
        self.issued.append(token)
        return token

    def _basic_user(self, authorization: str | None) -> str | None:
        if authorization is None:
            return ""
        user, _, password = base64.b64decode(authorization[6:]).decode().partition(":")
        return self._user(user, password)

    def _user(self, name: str, password: str) -> str | None:
        return name if self.passwords.get(name) == password else None

    def _access(self, user: str, scope: str) -> list[dict[str, object]]:
        kind, name, actions = scope.split(":")
        allowed = self.permissions.get(user, {}).get(name, [])
        granted = [action for action in actions.split(",") if action in allowed]
        return [{"type": kind, "name": name, "actions": granted}] if granted else []


@asynccontextmanager
async def token_site(
    directory: Path, images: Mapping[str, Image], *users: Credentials
) -> AsyncIterator[tuple[Site[Registry], TokenService]]:
    """A site whose registry wants tokens. ``users`` may pull ``images``, by tag."""
    service, owner = TokenService(), Credentials(user="owner", password="owner")
    for each in (owner, *users):
        service.passwords[each.user] = each.password
        service.permissions[each.user] = {
            REPOSITORY: ["pull", "push"] if each is owner else ["pull"]
        }
    bundle = write(directory / "bundle.pem", service.signer.pem.decode())
    async with scripted_origin(service.handle) as service.origin:
        tokens = {"realm": service.realm, "service": SERVICE, "issuer": ISSUER}
        async with site(directory, tokens=tokens | {"rootcertbundle": str(bundle)}) as here:
            for tag, image in images.items():
                await push(image, replace(here.registry, auth=owner), REPOSITORY, tag)
            service.issued.clear()
            yield here, service


def _base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")

"""Combines a client's arguments with the RAFTKV_ variables."""

import base64
import os
import ssl
from collections.abc import Sequence
from typing import TypedDict
from urllib.parse import urlsplit

from ._time import Duration, seconds

File = str | os.PathLike[str]
Endpoints = str | Sequence[str] | None

LOCAL_HOSTS = ("127.0.0.1", "localhost", "::1")


class Options(TypedDict, total=False):
    """The keyword arguments of a client. None stands for the default."""

    user: str | None
    password: str | None
    password_file: File | None
    token: str | None
    cacert: File | None
    cert: File | None
    key: File | None
    timeout: Duration | None


class Settings:
    """The checked settings of a client."""

    def __init__(self, endpoints: Endpoints, options: Options) -> None:
        for name in options.keys() - Options.__annotations__.keys():
            raise TypeError(f"unknown argument {name!r}; a client takes {', '.join(Options.__annotations__)}")
        timeout = options.get("timeout")
        self.timeout = 10.0 if timeout is None else seconds("timeout", timeout)

        values = _with_variables(options)
        self.headers = _login(values)
        has_certificates = "cacert" in values or "cert" in values
        if endpoints is None:
            endpoints = os.environ.get("RAFTKV_ENDPOINTS") or "127.0.0.1"
        if isinstance(endpoints, str):
            endpoints = endpoints.replace(",", " ").split()
        if not isinstance(endpoints, Sequence) or not all(isinstance(each, str) for each in endpoints):
            raise TypeError("endpoints must be a string or a list of strings")
        self.urls = list(dict.fromkeys(_url(each, has_certificates, bool(self.headers)) for each in endpoints))
        if not self.urls:
            raise ValueError("endpoints is empty; name at least one member")
        self.tls = _tls(values) if has_certificates or any(url.startswith("https") for url in self.urls) else None


def _with_variables(options: Options) -> dict[str, str]:
    """Returns the credentials that are set. No variable can override or outrank an argument."""
    values: dict[str, str] = {}
    for name, value in options.items():
        if name != "timeout" and value is not None:
            if not isinstance(value, str | os.PathLike):
                raise TypeError(f"{name} must be a string, not {type(value).__name__}")
            values[name] = os.fspath(value)
    for first, second in (("user", "token"), ("password", "password_file")):
        if first in values and second in values:
            raise ValueError(f"pass either {first} or {second}")

    given = set(values)
    inherited = ["cacert"]
    if not given & {"user", "token", "cert"}:
        inherited += ["user", "token"]
    if not given & {"password", "password_file"}:
        inherited += ["password", "password_file"]
    if "cert" not in given:
        inherited += ["cert", "key"]
    for name in inherited:
        if (variable := os.environ.get(f"RAFTKV_{name.upper()}")) is not None:
            values.setdefault(name, variable)

    for name, text in values.items():
        if not text:
            source = name if name in given else f"RAFTKV_{name.upper()}"
            raise ValueError(f"{source} is empty; give it a value, or remove it")
    for name, needed in (("password", "user"), ("password_file", "user"), ("key", "cert")):
        if name in given and needed not in values:
            raise ValueError(f"{name} needs {needed}")
    return values


def _login(values: dict[str, str]) -> dict[str, str]:
    if "user" not in values:
        return {"Authorization": f"Bearer {values['token'].strip()}"} if "token" in values else {}
    if "password_file" in values:
        with open(values["password_file"], encoding="utf-8-sig") as file:
            password = file.readline().rstrip("\n")
    elif "password" in values:
        password = values["password"]
    else:
        raise ValueError("a user needs password or password_file, or RAFTKV_PASSWORD or RAFTKV_PASSWORD_FILE")
    return {"Authorization": "Basic " + base64.b64encode(f"{values['user']}:{password}".encode()).decode()}


def _tls(values: dict[str, str]) -> ssl.SSLContext:
    for name in values.keys() & {"cacert", "cert", "key"}:
        # The errors of the ssl module do not name the file.
        os.stat(values[name])
    context = ssl.create_default_context(cafile=values.get("cacert"))
    if "cert" in values:
        context.load_cert_chain(values["cert"], values.get("key"))
    return context


def _url(endpoint: str, has_certificates: bool, has_login: bool) -> str:
    """Completes an endpoint such as "kv1". A login that leaves this machine turns TLS on."""
    if "@" in endpoint:
        raise ValueError("an endpoint cannot contain a login; pass user and password")
    parts = urlsplit(endpoint if "://" in endpoint else f"//{endpoint}")
    has_more = parts.path.strip("/") or parts.query or parts.fragment
    if parts.scheme not in ("", "http", "https") or not parts.hostname or "," in parts.netloc or has_more:
        raise ValueError(f"invalid endpoint {endpoint!r}; write it as in https://kv1:9121")
    port = "" if parts.port is not None or parts.scheme else ":9121"
    needs_tls = has_certificates or (has_login and parts.hostname not in LOCAL_HOSTS)
    return f"{parts.scheme or ('https' if needs_tls else 'http')}://{parts.netloc}{port}"

"""Clusters of raftkv and of etcd with TLS for clients, mutual TLS between members, and
authentication. The load runs as a user whose role permits only the keys of `raftkv bench`."""

import base64
import json
import secrets
import shutil
import ssl

from support.members import Failed

from .servers import HOME, Etcd, Raftkv, run

USER, PREFIX = "bench", "_bench/"


class Files:
    """A new directory for the keys of one cluster, with a new password."""

    def __init__(self, name):
        self.dir = HOME / f"{name}-files"
        shutil.rmtree(self.dir, ignore_errors=True)
        self.dir.mkdir(mode=0o700, parents=True)
        self.ca, self.password = self.dir / "ca.pem", self.dir / "password"
        self.password.write_text(secrets.token_hex())
        self.login_flags = ["--cacert", str(self.ca), "--user", USER, "--password-file", str(self.password)]


class SecureRaftkv(Raftkv):
    """raftkv with a cluster secret. Each request carries the password."""

    scheme, node_prefix = "https", "secure-raftkv"

    def __init__(self, binary, count):
        super().__init__(binary, count, self.node_prefix)
        self.files = Files(self.node_prefix)
        self.binary, self.secret = binary, self.files.dir / "secret"
        self.secret.touch(mode=0o600)
        self.secret.write_text(run(binary, "secret", "new"))
        self.files.ca.write_text(run(binary, "cert", "ca", "--secret-file", self.secret))
        for node in self.nodes:
            node.command += ["--secret-file", str(self.secret)]
            node.tls = ssl.create_default_context(cafile=self.files.ca)

    def start_ready(self):
        self.start()
        for node in self.nodes:
            self.wait_ready(node)
        endpoint = ["--endpoints", f"https://127.0.0.1:{self.nodes[0].port}"]
        for command in (
            ["role", "add", USER],
            ["role", "grant", USER, "readwrite", PREFIX, "--prefix"],
            ["user", "add", USER, "--new-password-file", self.files.password],
            ["user", "grant", USER, USER],
        ):
            run(self.binary, *command, *endpoint, "--secret-file", self.secret)
        token = run(self.binary, "auth", "token", *endpoint, *self.files.login_flags).strip()
        for node in self.nodes:
            node.token = f"Bearer {token}"
        return self

    def load_flags(self, clients):
        return super().load_flags(clients) + self.files.login_flags


class PlainRaftkv(Raftkv):
    """raftkv without TLS and authentication, for comparison."""

    name = "plain"


class SecureEtcd(Etcd):
    """etcd with P-256 certificates, like those of raftkv, and with its default tokens."""

    scheme = "https"

    def __init__(self, binary, count):
        super().__init__(binary, count)
        self.files = Files("etcd")
        ca_key, cert, key = (self.files.dir / name for name in ("ca.key", "etcd.pem", "etcd.key"))
        new = ["openssl", "req", "-x509", "-nodes", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
        run(*new, "-subj", "/CN=ca", "-keyout", ca_key, "-out", self.files.ca, "-addext", "keyUsage=keyCertSign")
        run(*new, "-subj", "/CN=etcd", "-keyout", key, "-out", cert, "-CA", self.files.ca, "-CAkey", ca_key,
            "-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=IP:127.0.0.1")
        for node in self.nodes:
            node.command += [f"--cert-file={cert}", f"--key-file={key}", "--peer-client-cert-auth"]
            node.command += [f"--peer-cert-file={cert}", f"--peer-key-file={key}", f"--peer-trusted-ca-file={self.files.ca}"]
            node.tls = ssl.create_default_context(cafile=self.files.ca)

    def start_ready(self):
        super().start_ready()
        password = self.files.password.read_text()
        start, end = (base64.b64encode(key.encode()).decode() for key in (PREFIX, PREFIX[:-1] + chr(ord(PREFIX[-1]) + 1)))
        for name in ("root", USER):
            self.call("role/add", name=name)
            self.call("user/add", name=name, password=password)
            self.call("user/grant", user=name, role=name)
        self.call("role/grant", name=USER, perm={"permType": "READWRITE", "key": start, "range_end": end})
        self.call("enable")
        token = self.call("authenticate", name="root", password=password)["token"]
        for node in self.nodes:
            node.token = token
        return self

    def call(self, method, **fields):
        """Calls the Auth service."""
        status, body = self.nodes[0].request(f"/v3/auth/{method}", json.dumps(fields).encode())
        if status != 200:
            raise Failed(f"etcd: {method}: {body.decode().strip()}")
        return json.loads(body)

    def load_flags(self, clients):
        return super().load_flags(clients) + self.files.login_flags

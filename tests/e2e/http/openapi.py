"""Calls every operation of a running cluster, and validates each exchange against /v1/openapi.json.

The validation is strict: a response must not have a status, a header, a field or a value that the
document omits. The argument is the client URL of member 1 of three.
"""

import copy
import http.client
import json
import re
import sys
import urllib.parse

from jsonschema import Draft202012Validator

SERVER = urllib.parse.urlsplit(sys.argv[1]).netloc
# These are for HTTP libraries, proxies and browsers.
GENERIC_HEADERS = {"cache-control", "connection", "content-length", "content-type", "date", "transfer-encoding", "vary",
                   "content-security-policy", "x-accel-buffering", "x-content-type-options"}


def send(method, target, body=None, headers=None):
    connection = http.client.HTTPConnection(SERVER, timeout=60)
    connection.request(method, target, body, headers or {})
    response = connection.getresponse()
    return response, response.read()


def objects_in(part):
    """Returns all JSON objects in a part of the document."""
    if isinstance(part, dict):
        return [part, *objects_in(list(part.values()))]
    if isinstance(part, list):
        return [found for inner in part for found in objects_in(inner)]
    return []


def close_schemas(document):
    """Returns a copy whose schemas reject the fields and the values that they do not list."""
    document = copy.deepcopy(document)
    for schema in objects_in(document):
        if schema.get("type") == "object" and ("properties" in schema or "additionalProperties" not in schema):
            schema["additionalProperties"] = False
        if "x-extensible-enum" in schema:
            schema["enum"] = schema["x-extensible-enum"]
    return document


PUBLISHED = json.loads(send("GET", "/v1/openapi.json")[1])
API = close_schemas(PUBLISHED)
# The document describes these once, for all responses.
COMMON_HEADERS = [name for name in API["components"]["headers"] if name.startswith("X-Raft-")]
OPERATIONS = {(method, path): item[method]
              for path, item in API["paths"].items() for method in item if method != "parameters"}
uncalled = set(OPERATIONS)
problems = set()
credentials = {}


def resolve(part):
    if "$ref" in part:
        _, _, kind, name = part["$ref"].split("/")
        return API["components"][kind][name]
    return part


def validate(what, value, schema):
    for error in Draft202012Validator({**schema, "components": API["components"]}).iter_errors(value):
        problems.add(f"{what}: {error.json_path}: {error.message}")


def find_path(path):
    def matches(template):
        return re.fullmatch(re.sub(r"{\w+}", "[^/]+", template), path)

    return next(filter(matches, API["paths"]))


def call(status, method, target, body=None, headers=None):
    """Sends a request that must get `status`. Returns the body of the response."""
    url, headers = urllib.parse.urlsplit("/v1/" + target), headers or {}
    path = find_path(url.path)
    operation, what = API["paths"][path][method.lower()], f"{method} {path} {status}"
    parameters = {resolve(parameter)["name"] for parameter in operation.get("parameters", [])}
    for name in {*urllib.parse.parse_qs(url.query), *headers} - parameters:
        problems.add(f"{what}: the parameter {name} is not described")
    if isinstance(body, dict):
        validate(f"{what}: request", body, operation["requestBody"]["content"]["application/json"]["schema"])
        body = json.dumps(body)

    response, content = send(method, url.geturl(), body, {**credentials, **headers})
    # An election may reject a request. It was not applied.
    if response.status == 503:
        response, content = send(method, url.geturl(), body, {**credentials, **headers})
    assert response.status == status, f"{method} {target} returned {response.status}: {content}"
    if status < 300:
        uncalled.discard((method.lower(), path))
    assert str(status) in operation["responses"], f"{what} is not described"
    described = resolve(operation["responses"][str(status)])
    names = {name.lower() for name in [*described.get("headers", []), *COMMON_HEADERS]}
    for name in {name.lower() for name in response.headers} - names - GENERIC_HEADERS:
        problems.add(f"{what}: the header {name} is not described")
    if content:
        media_type = response.headers.get_content_type()
        schema = described["content"][media_type]["schema"]
        if media_type.endswith("json"):
            content = json.loads(content)
            validate(what, content, schema)
    if method == "GET" and "head" in API["paths"][path] and status == 200:
        call(status, "HEAD", target, None, headers)
    return content


def generated_clients():
    """Checks what generators such as openapi-python-client and openapi-typescript rely on."""
    tags = [[tag["name"]] for tag in API.get("tags", [])]
    for (method, path), operation in OPERATIONS.items():
        what = f"{method.upper()} {path}"
        if operation.get("tags") not in tags:
            problems.add(f"{what} needs one of the declared tags, which names its module")
        for media_type in operation.get("requestBody", {}).get("content", []):
            if media_type not in ["application/json", "application/octet-stream"]:
                problems.add(f"{what} takes {media_type}, so the Python client omits it")
        for status, response in operation["responses"].items():
            content = resolve(response).get("content", {})
            # Python gets only the first media type, and TypeScript a union that needs a cast.
            if len(content) > 1:
                problems.add(f"{what} {status} has several media types")
            if any("properties" in media["schema"] for media in content.values()):
                problems.add(f"{what} {status} needs a schema in components, which names its class")
    for name in API["components"]["schemas"]:
        if f"New{name}" in API["components"]["schemas"]:
            problems.add(f"the schema New{name} has the name of the Go constructor of {name}")
    watch_parameters = map(resolve, OPERATIONS["get", "/v1/watch"]["parameters"])
    if not any(parameter["name"] == "wait" and parameter["required"] for parameter in watch_parameters):
        problems.add("GET /v1/watch must require wait, or a generated call never returns")


def later_versions():
    """Checks that a generated client accepts the responses of a later version."""
    operations = [item[method] for item in PUBLISHED["paths"].values() for method in item if method != "parameters"]
    pending = {f"a response of {operation['operationId']}": operation["responses"] for operation in operations}
    visited = set()
    while pending:
        what, part = pending.popitem()
        visited.add(what)
        for schema in objects_in(part):
            if "$ref" in schema and schema["$ref"] not in visited:
                _, _, kind, name = schema["$ref"].split("/")
                pending[schema["$ref"]] = PUBLISHED["components"][kind][name]
            # Open is the default in JSON Schema, but not in the Go client of openapi-generator.
            if "properties" in schema and schema.get("additionalProperties") is not True:
                problems.add(f"{what} needs additionalProperties: true, or a new field breaks clients")
            if "enum" in schema:
                problems.add(f"{what} needs x-extensible-enum instead of enum, or a new value breaks clients")
            # Generators ignore the extension, but copy the description.
            for value in schema.get("x-extensible-enum", []):
                if value not in re.findall(r"\w+", schema.get("description", "")):
                    problems.add(f"{what} needs the value {value} in its description")


def keys():
    # Later, this would wait a minute for the stored results to expire.
    call(200, "POST", "erase")
    lease = call(201, "POST", "leases?ttl=1h")["lease"]
    call(204, "PUT", "kv/a", "1", {"If-None-Match": "*", "Idempotency-Key": "first"})
    call(422, "PUT", "kv/a", "2", {"Idempotency-Key": "first"})
    call(412, "PUT", "kv/a", "2", {"If-None-Match": "*"})
    call(204, "PUT", f"kv/dir%2Fleased?lease={lease}", "v")
    call(204, "PUT", "kv/%FF%2F%FF?ttl=1h", b"\xff")
    call(204, "PUT", "kv/%FE?ttl=1h", b"\xff")
    call(414, "PUT", "kv/" + "k" * 5000, "v")
    call(400, "PUT", "kv/a?ttl=soon", "v")
    call(200, "GET", "kv/a?consistency=stale")
    call(304, "GET", "kv/a", None, {"If-None-Match": '"2"'})
    call(404, "GET", "kv/missing")
    call(200, "POST", "kv/a?add=1")
    call(409, "POST", "kv/dir%2Fleased?add=1")
    for query in ["", "limit=1", "keys_only=true", "count_only=true", "key=%FE", "start=a&end=b&revision=2"]:
        call(200, "GET", "kv?" + query)
    for query in ["", "limit=1", "preview=true", "only=prefixes&delimiters=/:", "search=a"]:
        call(200, "GET", "browse?" + query)
    writes = [
        {"put": {"key": "a", "value_base64": "/w==", "prev": True}},
        {"get": {"prefix": "", "limit": 1}},
        {"add": {"key": "n", "by": 1}},
        {"append": {"key": "text", "value": "v"}},
        {"txn": {"then": [{"delete": {"key_base64": "/g==", "prev": True}}]}},
    ]
    call(200, "POST", "txn", {"if": [{"key": "a", "exists": True}], "then": writes})
    call(204, "DELETE", "kv/n")
    deleted = call(200, "DELETE", "kv?prefix=text&if_reversible=true")["revision"]
    call(200, "POST", f"undo?revision={deleted}&prefix=text")
    call(200, "POST", f"undo?revision={deleted - 2}&dry_run=true&exclude_leased=true")
    call(409, "POST", f"undo?revision={deleted - 2}")
    call(200, "GET", "history")
    call(200, "GET", "history?key=a&limit=1")
    call(200, "GET", "watch?revision=1&prev=true&wait=1s")
    call(200, "GET", "watch?key=missing&wait=1ms")
    call(204, "POST", "compact?revision=4")
    call(410, "GET", "kv/a?revision=2")
    call(200, "GET", "backup")
    call(200, "POST", "verify")
    return lease


def leases_and_locks(lease):
    other = call(201, "POST", "leases?ttl=1h&id=7")["lease"]
    call(409, "POST", "leases?ttl=1h&id=7")
    call(200, "GET", "leases")
    call(200, "GET", f"leases/{lease}")
    call(200, "GET", f"leases/{lease}?ttl_only=true")
    call(200, "POST", f"leases/{lease}")
    call(200, "POST", f"locks/job?lease={lease}&value=worker-1")
    call(200, "POST", f"locks/binary?lease={lease}&value=%FF")
    call(409, "POST", f"locks/job?lease={other}&wait=1ms")
    call(200, "GET", "locks/job")
    call(200, "GET", "locks")
    call(204, "DELETE", f"locks/job?lease={lease}")
    call(204, "DELETE", f"leases/{lease}")
    call(404, "GET", f"leases/{lease}")


def members():
    for target in ["members", "members/1", "positions", "verdict", "clients", "discovery", "openapi.json"]:
        call(200, "GET", target)
    added = call(201, "POST", "members?learner=true", "http://127.0.0.1:1")["id"]
    call(204, "PUT", f"members/{added}", "http://127.0.0.1:2")
    call(409, "POST", f"members/{added}/promote")
    # Only a running learner can be promoted, and that response has no body.
    uncalled.remove(("post", "/v1/members/{id}/promote"))
    call(204, "DELETE", f"members/{added}")
    call(204, "POST", "members/1/lead")


def users():
    call(204, "POST", "roles", {"name": "app"})
    call(409, "POST", "roles", {"name": "app"})
    for keys in [{"prefix": "app/"}, {"key_base64": "/w=="}, {"start": "a", "end": "c"}]:
        call(204, "POST", "roles/app/permissions", {"access": "read", **keys})
    for name in ["root", "ann"]:
        call(204, "POST", "users", {"name": name, "password": "first password"})
    call(204, "PUT", "users/ann/password", {"password": "second password"})
    call(204, "PUT", "users/root/roles/root")
    call(204, "PUT", "users/ann/roles/app")
    for target in ["users", "users/ann", "roles", "roles/app", "auth"]:
        call(200, "GET", target)

    call(204, "PUT", "auth", {"enabled": True})
    call(401, "GET", "kv/a")
    for user, password, status in [("ann", "second password", 403), ("root", "first password", 204)]:
        token = call(200, "POST", "auth/tokens", {"user": user, "password": password})["token"]
        credentials["Authorization"] = f"Bearer {token}"
        call(status, "PUT", "kv/a", "v")
        call(200, "GET", "auth")
        call(200, "GET", "auth/whoami")
    call(200, "GET", "history?key=a")
    for target in ["roles/app/permissions?prefix=app/", "users/ann/roles/app", "users/ann", "roles/app", "auth/tokens"]:
        call(204, "DELETE", target)


generated_clients()
later_versions()
leases_and_locks(keys())
members()
users()
problems.update(f"{method.upper()} {path} was never called" for method, path in uncalled)
sys.exit("\n".join(sorted(problems)) or None)

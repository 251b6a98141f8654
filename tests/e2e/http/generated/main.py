"""Calls a member through the client that openapi-python-client generates.

The argument is the member's client URL.
"""

import sys

from raftkv_client import Client
from raftkv_client.api.keys import get, put
from raftkv_client.models import Problem
from raftkv_client.types import File

client = Client(sys.argv[1])
put.sync("app/color", client=client, body=File(b"blue"))
assert get.sync("app/color", client=client).payload.read() == b"blue"

problem = get.sync("missing", client=client)
assert problem.code == "not_found", problem
later = Problem.from_dict({**problem.to_dict(), "code": "later_code", "later_field": 1})
assert later.code == "later_code", later

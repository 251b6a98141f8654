"""Stands in for systemd in tests/compatibility/debian_unit.

It becomes the service of a unit with Type=notify, with the unit's user, environment and command.
A child process creates READY_FILE when the service reports that it is ready.

usage: systemd.py UNIT READY_FILE
"""

import collections
import os
import pwd
import shlex
import socket
import sys
from pathlib import Path


def assignments(lines):
    return [line.split("=", 1) for line in lines if "=" in line and not line.startswith("#")]


def read_unit(path):
    text = path.read_text().replace("%H", socket.gethostname()).replace("%p", path.stem)
    unit = collections.defaultdict(list)
    for name, value in assignments(text.splitlines()):
        unit[name].append(value)
    return unit


def read_environment(unit):
    lines = list(unit["Environment"])
    for path in unit["EnvironmentFile"]:
        lines += Path(path.removeprefix("-")).read_text().splitlines()
    return {name: value.strip('"') for name, value in assignments(lines)}


def listen_for_readiness(ready_file):
    """Returns the path of the notification socket."""
    path = f"/run/notify-{os.getpid()}"
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    listener.bind(path)
    os.chmod(path, 0o777)
    if os.fork() == 0:
        # This process ends with the test's PID namespace.
        while True:
            if b"READY=1" in listener.recv(4096).splitlines():
                ready_file.touch()
    return path


def main(unit_file, ready_file):
    unit = read_unit(unit_file)
    assert unit["Type"] == ["notify"], unit["Type"]
    environment = read_environment(unit)
    environment["NOTIFY_SOCKET"] = listen_for_readiness(ready_file)
    command = []
    for word in shlex.split(unit["ExecStart"][0]):
        command += shlex.split(environment[word[1:]]) if word.startswith("$") else [word]
    user = pwd.getpwnam(unit["User"][0])
    os.chdir("/")
    os.initgroups(user.pw_name, user.pw_gid)
    os.setgid(user.pw_gid)
    os.setuid(user.pw_uid)
    os.execve(command[0], command, environment)


main(*map(Path, sys.argv[1:]))

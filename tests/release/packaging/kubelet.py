"""Stands in for the scheduler, the kubelet and the cluster DNS in tests/release/packaging/chart.

Each pod runs in its own network namespace, with a new IP address, in a root directory that has only
the raftkv binary, system libraries and the pod's volumes. Everything else comes from the API
server. The files of a pod are in pods/NAME, and its output is in NAME.log. Affinities, resource
limits, capabilities and lifecycle hooks have no effect, and probes run more often than specified.

usage: kubelet.py RAFTKV_BINARY
"""

import base64
import http.client
import itertools
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import threading
import time
import traceback
import urllib.error
import urllib.request
from pathlib import Path

API = "https://127.0.0.1:6443"
NAMESPACE = "store"
PERIOD_SECONDS = 0.5
# Like the kubelet's probes, this context accepts any certificate.
TLS = ssl._create_unverified_context()


def api(path, method="GET", body=None, group="api/v1"):
    """Returns the response, or None if the object is gone or has been replaced."""
    kind = "merge-patch+json" if method == "PATCH" else "json"
    headers = {"Authorization": "Bearer admin", "Content-Type": f"application/{kind}"}
    url = f"{API}/{group}/namespaces/{NAMESPACE}/{path}"
    request = urllib.request.Request(url, body and json.dumps(body).encode(), headers, method=method)
    try:
        return json.load(urllib.request.urlopen(request, context=TLS))
    except urllib.error.HTTPError as error:
        if error.code not in (404, 409):
            raise
        return None


def read_secret(name):
    return {key: base64.b64decode(value) for key, value in api(f"secrets/{name}")["data"].items()}


def run(command):
    subprocess.run(["sh", "-ec", command], check=True)


def write_atomically(path, content, mode=0o644, group=0):
    temporary = path.with_suffix(".new")
    temporary.write_bytes(content)
    temporary.chmod(mode)
    os.chown(temporary, 0, group)
    temporary.rename(path)


class Pod:
    def __init__(self, pod, number):
        self.name, self.uid = pod["metadata"]["name"], pod["metadata"]["uid"]
        self.spec = pod["spec"]
        (self.container,) = self.spec["containers"]
        self.security = self.spec["securityContext"]
        self.number, self.ip = number, f"10.0.0.{number}"
        self.home = Path("pods", self.name)
        self.deleted = threading.Event()
        self.status, self.restarts = None, 0

    def run(self):
        run(f"""ip netns add {self.name}
            ip link add veth{self.number} up master lan type veth peer eth0 netns {self.name}
            ip -netns {self.name} link set lo up
            ip -netns {self.name} link set eth0 up
            ip -netns {self.name} address add {self.ip}/24 dev eth0
            ip -netns {self.name} route add default via 10.0.0.254""")
        self.home.mkdir(parents=True)
        command, environment = self.command()
        while not self.deleted.is_set():
            with open(f"{self.name}.log", "a") as log:
                process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
            (self.home / "pid").write_text(str(process.pid))
            self.supervise(process)
            if self.spec["restartPolicy"] == "Never":
                self.report("Failed" if process.returncode else "Succeeded")
                self.deleted.wait()
            else:
                self.restarts += not self.deleted.is_set()
                self.report("Running")
                self.deleted.wait(2)
        run(f"ip link delete veth{self.number}; ip netns delete {self.name}")
        shutil.rmtree(self.home)
        api(f"pods/{self.name}", "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}})

    def command(self):
        """Returns the command that enters the pod and starts its container, and its variables."""
        variables = {}
        for source in self.container.get("envFrom", []):
            variables |= {key: value.decode() for key, value in read_secret(source["secretRef"]["name"]).items()}
        for variable in self.container["env"]:
            variables[variable["name"]] = variable.get("value", "")
            if "valueFrom" in variable:
                assert variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name", variable
                variables[variable["name"]] = self.name
        args = [re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], arg) for arg in self.container["args"]]

        root = self.home / "root"
        mounts = [(path, path, True) for path in ("/usr", "/lib", "/lib64", "/dev", "/proc") if Path(path).exists()]
        mounts += [("etc", "/etc", True)]
        for mount in self.container["volumeMounts"]:
            mounts += [(self.volume(mount["name"]), mount["mountPath"], mount.get("readOnly"))]
        script = [f"hostname {self.spec.get('hostname', self.name)}", f"mkdir -p {root}", f"touch {root}/raftkv"]
        script += [f"mount --bind {sys.argv[1]} {root}/raftkv"]
        for source, target, read_only in mounts:
            # All pods share the directory etc, so its mount points must be there.
            Path(f".{target}" if target.startswith("/etc/") else f"{root}{target}").mkdir(parents=True, exist_ok=True)
            script += [f"mount --bind {'--read-only' if read_only else ''} {source} {root}{target}"]
        user = "--userspec={runAsUser}:{runAsGroup} --groups={fsGroup}".format(**self.security)
        script += [f'exec chroot {user} {root} /raftkv "$@"']
        enter = ["nsenter", f"--net=/run/netns/{self.name}", "unshare", "--mount", "--uts"]
        return [*enter, "sh", "-ec", "\n".join(script), "sh", *args], {"PATH": os.environ["PATH"], **variables}

    def volume(self, name):
        """Creates the directory of a volume. Its files belong to the fsGroup."""
        (volume,) = [volume for volume in self.spec["volumes"] if volume["name"] == name]
        group = self.security["fsGroup"]
        if secret := volume.get("secret"):
            directory = self.home / name
            directory.mkdir(exist_ok=True)
            for key, content in read_secret(secret["secretName"]).items():
                write_atomically(directory / key, content, secret["defaultMode"] | 0o440, group)
            return directory
        if "emptyDir" in volume:
            directory = self.home / name
        else:
            claim = api(f"persistentvolumeclaims/{volume['persistentVolumeClaim']['claimName']}")
            directory = Path("volumes", claim["metadata"]["uid"])
        if not directory.exists():
            run(f"mkdir -p {directory}/lost+found; chown -R 0:{group} {directory}; chmod -R 2770 {directory}")
        return directory

    def supervise(self, process):
        """Probes the container until it exits or must be stopped."""
        started, live_at = False, time.monotonic()
        self.report("Running")
        while process.poll() is None and not self.deleted.wait(PERIOD_SECONDS):
            probe = self.container.get("livenessProbe" if started else "startupProbe")
            if self.passes(probe):
                started, live_at = True, time.monotonic()
            elif time.monotonic() - live_at > probe["periodSeconds"] * probe["failureThreshold"]:
                break
            self.report("Running", started, started and self.passes(self.container.get("readinessProbe")))
        process.terminate()
        process.wait(self.spec["terminationGracePeriodSeconds"])

    def passes(self, probe):
        if not probe:
            return True
        get = probe["httpGet"]
        (port,) = [port["containerPort"] for port in self.container["ports"] if port["name"] == get["port"]]
        url = f"{get['scheme']}://{self.ip}:{port}{get['path']}"
        try:
            urllib.request.urlopen(url, timeout=probe["timeoutSeconds"], context=TLS).close()
            return True
        except (OSError, http.client.HTTPException):
            return False

    def report(self, phase, started=False, ready=False):
        container = {key: self.container[key] for key in ("name", "image")}
        container |= {"imageID": "", "started": started, "ready": ready, "restartCount": self.restarts}
        container["state"] = {"running": {}}
        status = {"phase": phase, "podIP": self.ip, "podIPs": [{"ip": self.ip}], "containerStatuses": [container]}
        status["conditions"] = [{"type": "Ready", "status": str(ready)}]
        if status != self.status:
            self.status = status
            api(f"pods/{self.name}/status", "PATCH", {"metadata": {"uid": self.uid}, "status": status})


def has_volumes(pod):
    sources = [volume.get("persistentVolumeClaim") for volume in pod["spec"]["volumes"]]
    claims = [api(f"persistentvolumeclaims/{source['claimName']}") for source in sources if source]
    return all(claim and "deletionTimestamp" not in claim["metadata"] for claim in claims)


def publish_names():
    """Writes the pods' /etc/hosts. Without kube-proxy, a Service's name leads to its endpoints."""
    lines = ["127.0.0.1 localhost\n"]
    for endpoints in api("endpointslices", group="apis/discovery.k8s.io/v1")["items"]:
        service = f"{endpoints['metadata']['labels']['kubernetes.io/service-name']}.{NAMESPACE}.svc"
        for endpoint in endpoints["endpoints"] or []:
            if endpoint["conditions"]["ready"]:
                name = f"{endpoint['hostname']}.{service}" if "hostname" in endpoint else service
                lines += [f"{endpoint['addresses'][0]} {name}.cluster.local {name}\n"]
    write_atomically(Path("etc/hosts"), "".join(lines).encode())


def main():
    threading.excepthook = lambda failure: (traceback.print_exception(failure.exc_value), os._exit(1))
    run("mkdir etc; echo 'hosts: files' >etc/nsswitch.conf")
    pods, numbers = {}, itertools.count(2)
    while True:
        for pod in api("pods")["items"]:
            name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
            if "nodeName" not in pod["spec"]:
                if has_volumes(pod):
                    binding = {"metadata": {"name": name, "uid": uid}, "target": {"name": "node"}}
                    api(f"pods/{name}/binding", "POST", binding)
                continue
            if uid not in pods:
                pods[uid] = Pod(pod, next(numbers))
                threading.Thread(target=pods[uid].run, daemon=True).start()
            if "deletionTimestamp" in pod["metadata"]:
                pods[uid].deleted.set()
        publish_names()
        time.sleep(PERIOD_SECONDS)


main()

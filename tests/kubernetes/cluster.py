"""Starts a single-node Kubernetes from the upstream binaries. Runs inside the sandbox, which also stops it."""

from __future__ import annotations

import json
import os
import resource
import subprocess
from pathlib import Path

from sandbox import NODE_IP
from shell import run, wait_for

TOOLS = [
    "etcd",
    "kubeadm",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kube-proxy",
    "kubelet",
    "coredns",
    "containerd",
    "ctr",
    "runc",
    "iptables",
    "conntrack",
    "ip",
    "buildah",
    "busybox",
]
STATE = Path("/run/cluster")
KUBECONFIG = STATE / "super-admin.conf"
POD_CIDR = "10.244.0.0/24"
VOLUMES = 32


def spawn(command: str) -> None:
    words = command.split()
    with open(f"/var/log/{words[0]}.log", "w") as log:
        subprocess.Popen(words, cwd=STATE, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def kubectl(*words: str, stdin: str = "") -> str:
    return run("kubectl", "--kubeconfig", KUBECONFIG, *words, stdin=stdin)


def start_runtime() -> None:
    (STATE / "cni").mkdir(parents=True)
    ipam = {"type": "host-local", "subnet": POD_CIDR}
    bridge = {"type": "bridge", "bridge": "cni0", "isDefaultGateway": True, "hairpinMode": True, "ipam": ipam}
    (STATE / "cni/pods.conflist").write_text(json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}))
    (STATE / "containerd.toml").write_text(f"""
        version = 2
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "localhost/millrace/pause:test"
        restrict_oom_score_adj = true
        disable_apparmor = true
        cni = {{ bin_dir = "{os.environ.get("CNI_PATH", "/usr/lib/cni")}", conf_dir = "{STATE}/cni" }}
    """)
    spawn("containerd --config containerd.toml")
    wait_for("containerd", lambda: run("ctr", "version"))


def start() -> None:
    start_control_plane()
    start_node()
    wait_for("the node", lambda: kubectl("wait", "--for=condition=Ready", "node/node", "--timeout=0"))
    volumes = [volume(f"volume-{number}") for number in range(VOLUMES)]
    kubectl("create", "-f-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": volumes}))


def start_control_plane() -> None:
    version = run("kubeadm", "version", "-o", "short").strip()
    common = f"--cert-dir {STATE} --apiserver-advertise-address {NODE_IP} --kubernetes-version {version}"
    for phase in ("certs all", f"kubeconfig super-admin --kubeconfig-dir {STATE}"):
        run(*f"kubeadm init phase {phase} {common}".split())
    spawn("etcd --data-dir etcd-data")
    spawn(f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {NODE_IP}
        --service-cluster-ip-range 10.96.0.0/12 --authorization-mode RBAC --client-ca-file ca.crt
        --tls-cert-file apiserver.crt --tls-private-key-file apiserver.key
        --service-account-issuer https://kubernetes.default.svc
        --service-account-key-file sa.pub --service-account-signing-key-file sa.key
        --kubelet-client-certificate apiserver-kubelet-client.crt --kubelet-client-key apiserver-kubelet-client.key
        --kubelet-preferred-address-types InternalIP""")
    wait_for("the API server", lambda: kubectl("get", "--raw", "/readyz"))
    spawn(f"""kube-controller-manager --kubeconfig {KUBECONFIG} --leader-elect=false --root-ca-file ca.crt
        --service-account-private-key-file sa.key --flex-volume-plugin-dir plugins""")
    spawn(f"kube-scheduler --kubeconfig {KUBECONFIG} --leader-elect=false")


def start_node() -> None:
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"x509": {"clientCAFile": f"{STATE}/ca.crt"}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [NODE_IP],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "volumePluginDir": f"{STATE}/plugins",
        # Accept the machine as it is.
        "failSwapOn": False,
        "oomScoreAdj": int(Path("/proc/self/oom_score_adj").read_text()),
        "maxOpenFiles": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"nodefs.available": "100Mi"},
    }
    (STATE / "kubelet.json").write_text(json.dumps(kubelet))
    (STATE / "Corefile").write_text(f"cluster.local {{\ncache 5\nkubernetes {{\nkubeconfig {KUBECONFIG}\n}}\n}}\n")
    spawn(f"kubelet --kubeconfig {KUBECONFIG} --config kubelet.json --node-ip {NODE_IP}")
    spawn(f"kube-proxy --kubeconfig {KUBECONFIG} --cluster-cidr {POD_CIDR} --conntrack-max-per-core 0")
    spawn("coredns -conf Corefile")


def volume(name: str, path: Path | None = None) -> dict[str, object]:
    """A PersistentVolume for one claim: the files in `path`, with its own class, or else like a new filesystem."""
    storage_class = name if path else ""
    if path is None:
        path = Path("/var/lib/volumes", name)
        (path / "lost+found").mkdir(parents=True)
    anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    spec = {
        "capacity": {"storage": "8Gi"},
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": storage_class,
        # Unlike hostPath volumes, local ones honour fsGroup.
        "local": {"path": str(path)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}},
    }
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}

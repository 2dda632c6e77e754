#!/usr/bin/env bash
# Runs a real Kubernetes cluster of three machines, without Docker, for the page about Kubernetes.
# Needs root.
#
#   kubernetes.sh install      downloads the programs into target/tools/kubernetes
#   kubernetes.sh up PROGRAM   starts the cluster, with the images quipu:0.2.0 and quipu:0.3.0 made
#                              from PROGRAM
#
# `up` must run in the namespaces of `run.sh`, and the cluster ends with these namespaces. A machine
# is a kubelet and a containerd with mounts of their own. The script changes neither cgroups nor
# settings of the kernel. So limits of memory and NetworkPolicy have no effect.

set -euo pipefail
SELF=$(realpath "$0")
TOOLS=$(realpath -m "$(dirname "$SELF")/../../../target/tools/kubernetes")
STATE=$(realpath -m "$TOOLS/../../tmp/kubernetes")
HOST=10.88.0.1
export PATH=$TOOLS/conda/bin:$TOOLS/debian/usr/bin:$TOOLS/debian/usr/sbin:$PATH:/usr/sbin \
    KUBECONFIG=$STATE/kubeconfig

install() {
    command -v iptables >/dev/null || { echo 'install the package iptables' && false; }
    [[ ! -e $TOOLS/installed ]] || return 0
    mkdir -p "$TOOLS" && cd "$TOOLS"
    micromamba create --quiet --yes --prefix "$TOOLS/conda" --channel conda-forge \
        kubernetes-{server,node,client,helm} etcd coredns
    # Installing these packages would start services.
    apt-get download containerd runc containernetworking-plugins busybox-static
    for package in *.deb; do dpkg --extract "$package" debian; done
    touch installed
}

up() {
    local program=$1
    rm -rf "$STATE" && mkdir -p "$STATE" && cd "$STATE"
    build_images "$program"
    prepare_host
    start_control_plane
    for n in 1 2 3; do
        unshare --mount --uts --ipc bash "$SELF" machine $n >machine-$n.log 2>&1 &
    done
    create_volumes
    until kubectl wait --for=condition=Ready node/machine-{1,2,3} &&
        kubectl get serviceaccount default; do sleep 1; done
}

# Packs a directory as an image: `pack DIRECTORY CONFIGURATION TAG...`.
pack() (
    mkdir "$1.image" && cd "$1.image" && tar -C "../$1" -cf layer.tar .
    echo "{\"architecture\":\"$(dpkg --print-architecture)\",\"os\":\"linux\",\"config\":$2,
        \"rootfs\":{\"type\":\"layers\",\
\"diff_ids\":[\"sha256:$(sha256sum layer.tar | cut -c-64)\"]}}" >config.json
    tags=$(printf ',"%s"' "${@:3}")
    echo "[{\"Config\":\"config.json\",\"RepoTags\":[${tags#,}],\"Layers\":[\"layer.tar\"]}]" \
        >manifest.json
    tar -cf "../$1.tar" ./*
)

build_images() {
    mkdir -p pause quipu/{tmp,var/lib/quipu,etc/quipu/tls}
    cp "$TOOLS/debian/bin/busybox" pause/sleep
    strip -o quipu/quipu "$1"
    ldd "$1" | grep -o '/[^ ]*' | xargs cp --parents --dereference --target-directory quipu
    # The loader finds the libraries of a compiler outside /usr only through this file.
    cp --parents /etc/ld.so.cache quipu
    pack pause '{"Entrypoint":["/sleep","999999"]}' pause:1
    pack quipu '{"Entrypoint":["/quipu"],"Cmd":["serve"],"User":"65532:65532"}' \
        quipu:0.2.0 quipu:0.3.0
}

prepare_host() {
    ip link add br0 up type bridge
    ip address add $HOST/24 dev br0
    ip route add 10.96.0.0/16 dev br0
    echo 1 >/proc/sys/net/ipv4/ip_forward
    for cgroup in /sys/fs/cgroup/*/; do mount -o remount,bind,ro "$cgroup" 2>/dev/null || true; done
    # The kubelet would write these values into the kernel, unless it reads them there.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=$(mktemp --tmpdir=.)
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
    printf '#!/bin/sh\nexec %s --rootless=true "$@"\n' "$(command -v runc)" >runc && chmod +x runc
}

start_control_plane() {
    openssl genrsa -out accounts.key 2048
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens.csv
    kubectl config set-cluster here --server=https://$HOST:6443 --insecure-skip-tls-verify
    kubectl config set-credentials admin --token="$token"
    kubectl config set-context here --cluster=here --user=admin
    kubectl config use-context here
    etcd --data-dir etcd --unsafe-no-fsync >etcd.log 2>&1 &
    kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=certificates \
        --advertise-address=$HOST --token-auth-file=tokens.csv --authorization-mode=RBAC \
        --service-cluster-ip-range=10.96.0.0/16 \
        --service-account-issuer=https://kubernetes.default.svc.cluster.local \
        --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key \
        --kubelet-preferred-address-types=InternalIP \
        --feature-gates=PodTopologyLabelsAdmission=true >apiserver.log 2>&1 &
    until kubectl get --raw /readyz; do sleep 1; done
    kube-controller-manager --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0 \
        --service-account-private-key-file=accounts.key --root-ca-file=certificates/apiserver.crt \
        >controller.log 2>&1 &
    kube-scheduler --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0 \
        >scheduler.log 2>&1 &
    kube-proxy --kubeconfig="$KUBECONFIG" --hostname-override=machine-1 \
        --cluster-cidr=10.88.0.0/16 --oom-score-adj=0 --conntrack-max-per-core=0 \
        --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0 \
        >proxy.log 2>&1 &
    # Answers are cached for 30 s, as in most real clusters.
    cat >Corefile <<END
.:53 {
    bind $HOST
    hosts {
        $HOST k8s.example.org
        fallthrough
    }
    kubernetes cluster.local in-addr.arpa {
        kubeconfig $KUBECONFIG here
        ttl 30
    }
    cache 30
}
END
    coredns >coredns.log 2>&1 &
}

create_volumes() {
    kubectl apply -f - <<END
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: kubernetes.io/no-provisioner,
 metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}},
 volumeBindingMode: WaitForFirstConsumer, allowVolumeExpansion: true}
END
    # A volume is not used again after its claim is deleted. A claim can ask for more space, but no
    # volume grows.
    for disk in {1,2,3}{a,b,c,d,e}; do
        mkdir -p disks/$disk
        cat <<END
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: disk-$disk},\
 spec: {storageClassName: local,
 capacity: {storage: 100Gi}, accessModes: [ReadWriteOnce], local: {path: $STATE/disks/$disk},
 nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [
   {key: kubernetes.io/hostname, operator: In, values: [machine-${disk:0:1}]}]}]}}}}
END
    done | kubectl apply -f -
}

machine() {
    local home=$STATE/machine-$1 address=10.88.0.1$1
    mkdir -p "$home/cni" && cd "$home"
    hostname "machine-$1"
    ip address add "$address/24" dev br0
    for directory in /run /var/lib /var/log; do mount -t tmpfs none $directory; done
    mount --make-rshared /
    cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni$1",\
 "isDefaultGateway": true,
 "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "10.88.$1.0/24"}}]}
END
    cat >containerd.toml <<END
version = 2
root = "$home/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:1"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni = { bin_dir = "$TOOLS/debian/usr/lib/cni", conf_dir = "$home/cni" }
containerd.runtimes.runc = { runtime_type = "io.containerd.runc.v2",\
 options = { BinaryName = "$STATE/runc" } }
END
    cat >kubelet.yaml <<END
---
{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, address: $address,\
 healthzPort: 0,
 authentication: {anonymous: {enabled: true}, webhook: {enabled: false}},\
 authorization: {mode: AlwaysAllow},
 clusterDNS: [$HOST], clusterDomain: cluster.local, resolvConf: "",\
 cgroupsPerQOS: false, enforceNodeAllocatable: [],
 failSwapOn: false, oomScoreAdj: 0, evictionHard: {},\
 localStorageCapacityIsolation: false, syncFrequency: 5s,
 imageGCHighThresholdPercent: 100, makeIPTablesUtilChains: false,\
 featureGates: {KubeletInUserNamespace: true}}
END
    containerd --config containerd.toml &
    for image in pause quipu; do
        until ctr -n k8s.io images import "$STATE/$image.tar"; do sleep 1; done
    done
    exec kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip "$address" \
        --node-labels "topology.kubernetes.io/zone=zone-$1"
}

"$@"

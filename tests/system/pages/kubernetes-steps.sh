# The steps around the page about Kubernetes: the cluster, clients that write all the time, and a
# stand-in for cert-manager. `steps.sh` includes this file.

prepare() {
    PATH=$ROOT/target/tools/kubernetes/conda/bin:$PATH
    export KUBECONFIG=$ROOT/target/tmp/kubernetes/kubeconfig
    echo '10.88.0.1 k8s.example.org' >>/run/hosts
    cp -r "$ROOT/deploy" .
    timeout 300 bash "$ROOT/tests/system/pages/kubernetes.sh" up "$PROGRAM" \
        >/run/up.log 2>&1 ||
        fail "Kubernetes has not started, see target/tmp/kubernetes: $(tail /run/up.log)"
    # cert-manager and the Prometheus Operator are not installed. These definitions of their
    # resources accept any field.
    for kind in cert-manager.io/Certificate monitoring.coreos.com/{PodMonitor,PrometheusRule}; do
        local group=${kind%/*} plural=$(echo "${kind#*/}s" | tr A-Z a-z)
        echo "---
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition,\
 metadata: {name: $plural.$group},
 spec: {group: $group, scope: Namespaced, names: {kind: ${kind#*/}, plural: $plural},\
 versions: [{name: v1, served: true,
 storage: true, schema: {openAPIV3Schema: {type: object,\
 x-kubernetes-preserve-unknown-fields: true}}}]}}"
    done | kubectl apply -f -
    certificate company -subj /CN=company
}

# Does what cert-manager does for the Certificate of the chart.
issue_certificate() {
    local names
    until names=$(kubectl get certificate quipu \
        -o jsonpath='{range .spec.dnsNames[*]}DNS:{@},{end}' 2>/dev/null); do sleep 1; done
    certificate tls -subj /CN=quipu -CA company.crt -CAkey company.key \
        -addext "subjectAltName=${names%,}" -addext basicConstraints=CA:FALSE
    kubectl create secret tls quipu-certificate --cert tls.crt --key tls.key \
        --dry-run=client -o yaml | kubectl apply -f -
}

all_nodes_show_certificate() {
    for n in 1 2 3; do
        openssl s_client -connect k8s.example.org:3040$n </dev/null | openssl x509 |
            cmp - tls.crt || return
    done
}

# Replaces the secret by the directory `tls`, and waits until the nodes have read the files.
replace_secret() {
    kubectl create secret generic quipu-tls --from-file=tls --dry-run=client -o yaml |
        kubectl replace -f -
    sleep 20
}

# Sends numbered records until the file `stop` exists, and notes each acknowledged record:
# `write NAME COMMAND...`.
write() {
    local first=0
    until [[ -e stop ]]; do
        seq --format "$1-%.0f" $first $((first + 99)) >"$1.next"
        if "${@:2}" <"$1.next" >"$1.output" 2>&1; then
            cat "$1.next" >>acknowledged
        else
            echo "$1-$first, status $?: $(paste --serial "$1.output")" >>failed
        fi
        first=$((first + 100))
        sleep 0.3
    done
}

start_load() {
    quipu topic create load --partitions 6
    write grpc quipu produce load &
    writers=$!
    write kafka kcat -P -t load \
        -b k8s.example.org:30401,k8s.example.org:30402,k8s.example.org:30403 \
        -X enable.idempotence=true -X security.protocol=SASL_SSL -X ssl.ca.location=tls/ca.crt \
        -X sasl.mechanism=SCRAM-SHA-512 -X sasl.username=admin \
        -X sasl.password="$(cat tls/admin.token)" -X message.timeout.ms=60000 &
    writers+=" $!"
}

check_load() {
    touch stop failed && wait $writers
    quipu consume load --until-end | sort >stored
    echo "acknowledged: $(cut -d- -f1 acknowledged | sort | uniq -c | xargs);" \
        "failed sends: $(wc -l <failed)"
    sort acknowledged | comm -23 - stored >lost
    [[ ! -s lost ]] || fail "acknowledged records are lost: $(head lost)"
    [[ ! $(uniq --repeated stored) ]] || fail 'records are stored twice'
    [[ ! -s failed ]] || fail "sends have failed: $(cat failed)"
    grep --quiet grpc-1000 stored && grep --quiet kafka-1000 stored ||
        fail 'the clients have not written'
}

are_ready() { kubectl wait pod/quipu-{1,2,3} --for=condition=Ready; }

# Succeeds if the cluster has this number of nodes, each with replicas.
has_nodes() {
    quipu node list -o json | python3 -c "
import json, sys
nodes = json.load(sys.stdin)
assert len(nodes) == $1 and all(node['alive'] and node['replica_count'] for node in nodes), nodes"
}

resize() {
    helm upgrade quipu deploy/chart --reuse-values --set replicas="$1" --wait
    eventually has_nodes "$1"
}

before() {
    echo "after $SECONDS s:"
    case $1 in
    # Five pods must fit on a machine with two processors.
    'helm install'*--wait) echo 'resources: {requests: {cpu: 100m}}' >>values.yaml ;;
    'kubectl logs deployment/billing') eventually sh -c "$1 | grep plates" ;;
    'kubectl logs quipu-1') eventually sh -c "$1 | grep invalid" ;;
    *certManager*) issue_certificate & ;;
    esac
}

after() {
    case $1 in
    'quipu topic create orders'*) start_load ;;
    'kubectl delete pod quipu-2')
        eventually are_ready
        kubectl delete pod quipu-1 --force
        eventually are_ready
        ;;
    'kubectl rollout status'*) eventually are_ready ;;
    'helm uninstall'*)
        [[ ! $(kubectl get pod/quipu-{1,2,3} --ignore-not-found) ]] || fail 'the pods still exist'
        helm install quipu deploy/chart --values values.yaml --wait
        eventually has_record plates
        helm uninstall quipu --cascade foreground --wait
        ;;
    *replicas=5*) eventually has_nodes 5 ;;
    # The fourth node then finds the volume of a removed node.
    *replicas=3*) eventually has_nodes 3; resize 4; resize 3 ;;
    *'--cacert company.crt'*)
        issue_certificate
        eventually all_nodes_show_certificate
        quipu keygen next
        cp tls/cluster.key old.key
        cat next/ca.crt >>tls/ca.crt
        cat old.key next/cluster.key >tls/cluster.key && replace_secret
        cat next/cluster.key old.key >tls/cluster.key && replace_secret
        cp next/cluster.key tls && replace_secret
        # This upgrade also restarts the nodes, which ends the connections with the old key.
        helm upgrade quipu deploy/chart --reuse-values --wait \
            --set monitoring.prometheusOperator=true,monitoring.dashboard=true \
            --set podAnnotations.key=next
        kubectl get podmonitor/quipu prometheusrule/quipu configmap/quipu-dashboard
        check_load
        ;;
    esac
}

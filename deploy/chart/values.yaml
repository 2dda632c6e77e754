# The manual explains these values: src/docs/operations/kubernetes.md.

# The number of nodes. Change it with `helm upgrade`, which also moves the replicas. Do not use `kubectl scale`.
replicas: 3

image: quipu:0.2.0
imagePullSecrets: []

# Server settings by their names in the configuration file. Quote sizes and other texts that begin with a digit.
settings:
  # No default deletes records. Give each topic a retention, or it grows until the volume is full and refuses records.
  log.format: json

# The volume of each node. The chart never deletes a volume.
storage:
  size: 100Gi
  # Empty for the default storage class.
  className: ""

resources:
  requests:
    cpu: "1"
    memory: 1Gi
  limits:
    memory: 4Gi

nodeSelector: {}
tolerations: []
affinity: {}
podAnnotations: {}
priorityClassName: ""

# The credentials of the nodes for the bucket. `quipu backup set` names the bucket itself.
bucket:
  # A secret with environment variables, such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION.
  credentialsSecret: ""
  # Or a service account to which your cloud provider gives a role.
  serviceAccountName: ""

tls:
  # The secret with the files of `quipu keygen`.
  secret: quipu-tls
  # A secret whose `ca.crt` has the authorities of client certificates. Empty if clients use only tokens.
  clientAuthoritiesSecret: ""

# A certificate of cert-manager for the port for clients.
certManager:
  # For example {kind: ClusterIssuer, name: company}. Empty for the certificates that the nodes issue themselves.
  issuerRef: {}
  # Empty for the names of the services and of `external.address`. A public issuer refuses the names of services.
  dnsNames: []

# Lets pods log in with the tokens of their service accounts. For another OpenID Connect issuer, use `settings`.
serviceAccountTokens:
  enabled: false
  # `kubectl get --raw /.well-known/openid-configuration` shows the issuer of your Kubernetes cluster.
  issuer: https://kubernetes.default.svc.cluster.local

# Access from outside of Kubernetes.
external:
  # The HOST:PORT at which clients outside reach the cluster. Empty for no access. With `{id}` in the address, for example
  # "quipu-{id}.example.org:7401", each node gets a service of its own, whose address clients inside must be able to reach, too.
  address: ""
  # LoadBalancer or NodePort. The service gets the port of `address`.
  type: LoadBalancer
  # `{id}` in a value stands for the node id.
  annotations: {}
  loadBalancerSourceRanges: []

# A second cluster in another data center. Both need the same `tls.secret`.
standby:
  # The name of this cluster in messages, such as the data center.
  clusterName: ""
  # The HOST:PORT of the other cluster's service `NAME-standby`. A cluster that is installed with this value is the standby.
  peer: ""
  # The networks of the other cluster and of your load balancer. With these, the chart creates the service `NAME-standby`,
  # which offers them port 7401, and the health check `/primary` on port 7601.
  sourceRanges: []
  # LoadBalancer or NodePort.
  serviceType: LoadBalancer
  annotations: {}

monitoring:
  # A PodMonitor and a PrometheusRule for the Prometheus Operator.
  prometheusOperator: false
  # A ConfigMap for the dashboard sidecar of Grafana.
  dashboard: false
  # The labels by which your Prometheus selects these resources.
  labels: {}

networkPolicy:
  # Only the nodes reach the port for peers, and only these namespaces reach the metrics.
  enabled: true
  # Helm adds your labels to this label. To replace it, also set it to `null`.
  metricsNamespaceLabels:
    quipu-metrics: allowed

{{- $name := .Release.Name }}
{{- $ids := splitList " " (include "quipu.ids" .) }}
# The service for clients. Each node accepts all requests.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "quipu.labels" . | nindent 4 }}
spec:
  selector: {{- include "quipu.nodeLabels" . | nindent 4 }}
  ports:
    - name: clients
      port: 7401
{{- range $ids }}
---
# Each node has a service, so its name exists before its pod, and keeps its IP address. With a headless service, nodes
# would wait up to 30 s for each new pod, because the name server caches missing names and old addresses.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ . }}
  labels: {{- include "quipu.labels" $ | nindent 4 }}
spec:
  # Nodes need each other to become ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ . }}
  ports:
    - name: clients
      port: 7401
    - name: peers
      port: 7501
{{- end }}

{{- with $external := .Values.external }}
{{- if .address }}
{{- $isPerNode := contains "{id}" .address }}
{{- range $id := ternary $ids (list "") $isPerNode }}
{{- $port := $external.address | replace "{id}" $id | regexFind ":[0-9]+$" | trimPrefix ":" }}
{{- $_ := required "external.address must be HOST:PORT" $port }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-external{{ if $isPerNode }}-{{ $id }}{{ end }}
  labels: {{- include "quipu.labels" $ | nindent 4 }}
  annotations: {{ toJson $external.annotations | replace "{id}" $id }}
spec:
  type: {{ $external.type }}
  loadBalancerSourceRanges: {{ toJson $external.loadBalancerSourceRanges }}
  # `Local` keeps the address of the client, for the audit log. A node port must work on machines without a pod, too.
  externalTrafficPolicy: {{ ternary "Local" "Cluster" (eq $external.type "LoadBalancer") }}
  {{- if $isPerNode }}
  # A node can lead partitions before it is ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $id }}
  {{- else }}
  selector: {{- include "quipu.nodeLabels" $ | nindent 4 }}
  {{- end }}
  ports:
    - name: clients
      port: {{ $port }}
      targetPort: {{ ternary 7401 7411 $isPerNode }}
      {{- if eq $external.type "NodePort" }}
      nodePort: {{ $port }}
      {{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- with .Values.standby }}
{{- if .sourceRanges }}
---
# The address of this cluster for the other one of its pair, and for the load balancer in front of both.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-standby
  labels: {{- include "quipu.labels" $ | nindent 4 }}
  annotations: {{ toJson .annotations }}
spec:
  type: {{ .serviceType }}
  {{- if eq .serviceType "LoadBalancer" }}
  loadBalancerSourceRanges: {{ toJson .sourceRanges }}
  {{- end }}
  # The network policy needs the address of the caller.
  externalTrafficPolicy: Local
  selector: {{- include "quipu.nodeLabels" $ | nindent 4 }}
  ports:
    - name: clients
      port: 7401
      targetPort: {{ if include "quipu.sharedAddress" $ }}7411{{ else }}7401{{ end }}
    - name: health
      port: 7601
{{- end }}
{{- end }}

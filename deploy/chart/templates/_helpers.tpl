{{/* The labels of all resources. */}}
{{- define "quipu.labels" -}}
app.kubernetes.io/name: quipu
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* The labels that select the pods of the nodes, and not those of jobs. */}}
{{- define "quipu.nodeLabels" -}}
{{ include "quipu.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* The node ids, separated by spaces. */}}
{{- define "quipu.ids" -}}
{{- if not (regexMatch "^[1-9][0-9]*$" (toString .Values.replicas)) }}{{ fail "replicas must be a number, at least 1" }}{{ end -}}
{{ seq (int .Values.replicas) }}
{{- end }}

{{/* The fields that the pods of nodes and jobs share. */}}
{{- define "quipu.pod" -}}
# Kubernetes would set variables like QUIPU_PORT, and the server rejects unknown variables.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{/* The fields that the containers of nodes and jobs share. */}}
{{- define "quipu.container" -}}
image: {{ .Values.image | quote }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* The address that each node advertises. Only with an external address of its own, a node advertises that one to all clients. */}}
{{- define "quipu.advertise" -}}
{{ ternary .Values.external.address (printf "%s-{id}.%s.svc:7401" .Release.Name .Release.Namespace) (contains "{id}" .Values.external.address) }}
{{- end }}

{{/* The external address, if all nodes share it. Its clients use a second listener on port 7411. */}}
{{- define "quipu.sharedAddress" -}}
{{ ternary "" .Values.external.address (contains "{id}" .Values.external.address) }}
{{- end }}

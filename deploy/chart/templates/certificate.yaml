{{- if .Values.certManager.issuerRef }}
{{- /* The short name of the service is missing on purpose: the jobs of the chart use it, and trust only `ca.crt`. */}}
{{- $hosts := list (printf "%s.%s.svc" .Release.Name .Release.Namespace) }}
{{- $hosts = append $hosts (printf "%s.cluster.local" (first $hosts)) }}
{{- $advertise := include "quipu.advertise" . }}
{{- with include "quipu.sharedAddress" . }}{{ $hosts = append $hosts (regexReplaceAll ":[0-9]+$" . "") }}{{ end }}
{{- range splitList " " (include "quipu.ids" .) }}
{{- $hosts = append $hosts (regexReplaceAll ":[0-9]+$" (replace "{id}" . $advertise) "") }}
{{- end }}
{{- $names := list }}
{{- $addresses := list }}
{{- range uniq $hosts }}
{{- if regexMatch "^[0-9.]+$" . }}{{ $addresses = append $addresses . }}{{ else }}{{ $names = append $names . }}{{ end }}
{{- end }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "quipu.labels" . | nindent 4 }}
spec:
  secretName: {{ .Release.Name }}-certificate
  issuerRef: {{ toJson .Values.certManager.issuerRef }}
  dnsNames: {{ .Values.certManager.dnsNames | default $names | toJson }}
  {{- if and $addresses (not .Values.certManager.dnsNames) }}
  ipAddresses: {{ toJson $addresses }}
  {{- end }}
  usages: [digital signature, server auth]
  privateKey:
    algorithm: ECDSA
    rotationPolicy: Always
{{- end }}

# Most partitions have three replicas, of which two are a majority.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "quipu.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "quipu.nodeLabels" . | nindent 6 }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "quipu.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "quipu.nodeLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 7401
        - port: 7411
    # The probes of the kubelet need no rule.
    - from:
        - namespaceSelector:
            matchLabels: {{ toJson .Values.networkPolicy.metricsNamespaceLabels }}
        {{- range .Values.standby.sourceRanges }}
        - ipBlock: {cidr: {{ quote . }}}
        {{- end }}
      ports:
        - port: 7601
    - from:
        - podSelector:
            matchLabels: {{- include "quipu.nodeLabels" . | nindent 14 }}
      ports:
        - port: 7501
{{- end }}

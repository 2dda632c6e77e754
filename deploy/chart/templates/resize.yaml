{{- /*
A pod must not go away while its node has replicas, and a new node has none. So one job removes nodes before Helm
removes their pods, and another job rebalances after Helm has added pods. An upgrade that keeps the number of nodes runs
no job, so it can repair a cluster that does not answer. A rollback cannot know the current number, and runs both.
*/}}
{{- $wanted := int .Values.replicas }}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name | dig "spec" "replicas" $wanted | int }}
{{- range $job := list
  (dict "name" "shrink" "when" "pre" "options" (list "--shrink-only") "isNeeded" (lt $wanted $current))
  (dict "name" "grow" "when" "post" "options" list "isNeeded" (gt $wanted $current))
}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name }}-{{ .name }}
  labels: {{- include "quipu.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: {{ .when }}-rollback{{ if .isNeeded }},{{ .when }}-upgrade{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  template:
    metadata:
      labels: {{- include "quipu.labels" $ | nindent 8 }}
    spec:
      {{- include "quipu.pod" $ | nindent 6 }}
      automountServiceAccountToken: false
      restartPolicy: Never
      containers:
        - name: resize
          {{- include "quipu.container" $ | nindent 10 }}
          args: {{ concat (list "cluster" "resize" (toString $wanted) "--yes") .options | toJson }}
          env:
            - name: QUIPU_SERVER
              value: {{ $.Release.Name }}:7401
            - name: QUIPU_CA
              value: /etc/quipu/tls/ca.crt
            - name: QUIPU_TOKEN
              value: /etc/quipu/tls/admin.token
          resources:
            requests:
              cpu: 10m
              memory: 64Mi
            limits:
              memory: 256Mi
          volumeMounts:
            - name: tls
              mountPath: /etc/quipu/tls
              readOnly: true
      volumes:
        - name: tls
          secret:
            secretName: {{ $.Values.tls.secret }}
            defaultMode: 0440
            items: [{key: ca.crt, path: ca.crt}, {key: admin.token, path: admin.token}]
{{- end }}

{{- $name := .Release.Name }}
{{- /* Three seeds are enough, so the pods do not restart when the cluster grows. Further nodes join by themselves. */}}
{{- $seeds := list }}
{{- range untilStep 1 (int (add1 (min 3 .Values.replicas))) 1 }}
{{- $seeds = append $seeds (printf "%d@%s-%d:7501" . $name .) }}
{{- end }}
{{- $advertise := include "quipu.advertise" . }}
{{- $settings := dict
  "data_dir" "/var/lib/quipu/data"
  "listen" "0.0.0.0:7401"
  "peer_listen" "0.0.0.0:7501"
  "http_listen" "0.0.0.0:7601"
  "advertise" (replace "{id}" "$(QUIPU_NODE_ID)" $advertise)
  "peer_advertise" (printf "%s-$(QUIPU_NODE_ID):7501" $name)
  "seeds" (join "," $seeds)
  "rejoin" "true"
  "tls.dir" "/etc/quipu/tls"
}}
{{- with include "quipu.sharedAddress" . }}{{ $_ := set $settings "listeners" (printf "0.0.0.0:7411=%s" .) }}{{ end }}
{{- with .Values.standby.clusterName }}{{ $_ := set $settings "cluster_name" . }}{{ end }}
{{- with .Values.standby.peer }}{{ $_ := set $settings "standby.peer" . }}{{ end }}
{{- if .Values.serviceAccountTokens.enabled }}
{{- $settings = merge $settings (dict
  "oidc.issuer" .Values.serviceAccountTokens.issuer
  "oidc.keys_url" "https://kubernetes.default.svc/openid/v1/jwks"
  "oidc.ca" "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"
  "oidc.token_file" "/var/run/secrets/kubernetes.io/serviceaccount/token"
) }}
{{- end }}
{{- /* `--set settings.log.level=debug` gives a nested map, and a values file can have the same key with a dot. */}}
{{- range $key, $value := .Values.settings }}
{{- if not (kindIs "map" $value) }}{{ $_ := set $settings $key $value }}{{ end }}
{{- end }}
{{- range $section, $values := .Values.settings }}
{{- if kindIs "map" $values }}
{{- range $key, $value := $values }}{{ $_ := set $settings (printf "%s.%s" $section $key) $value }}{{ end }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "quipu.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.replicas }}
  ordinals:
    start: 1
  # The nodes create the cluster together, so they must start at the same time.
  podManagementPolicy: Parallel
  # An update restarts the next node 5 s after the previous one became ready.
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "quipu.nodeLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "quipu.nodeLabels" . | nindent 8 }}
      annotations: {{ merge (dict) .Values.podAnnotations (dict "prometheus.io/scrape" "true" "prometheus.io/port" "7601") | toJson }}
    spec:
      {{- include "quipu.pod" . | nindent 6 }}
      automountServiceAccountToken: {{ .Values.serviceAccountTokens.enabled }}
      {{- with .Values.bucket.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      # Longer than the preStop hook and drain_timeout together.
      terminationGracePeriodSeconds: 90
      affinity: {{ toJson .Values.affinity }}
      priorityClassName: {{ .Values.priorityClassName | quote }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {{- include "quipu.nodeLabels" . | nindent 14 }}
        # Not all machines have a zone.
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "quipu.nodeLabels" . | nindent 14 }}
      containers:
        - name: quipu
          {{- include "quipu.container" . | nindent 10 }}
          args: [serve]
          {{- with .Values.bucket.credentialsSecret }}
          envFrom:
            - secretRef:
                name: {{ . }}
          {{- end }}
          env:
            - name: QUIPU_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            # Kubernetes 1.35 and later copy this label from the machine to the pod.
            - name: QUIPU_RACK
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- range $key, $value := $settings }}
            {{- /* In Helm, `null` removes a value. */}}
            {{- if kindIs "invalid" $value }}{{ continue }}{{ end }}
            {{- if kindIs "slice" $value }}{{ $value = join "," $value }}{{ end }}
            - name: {{ printf "quipu.%s" $key | replace "." "_" | upper }}
              value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}
            {{- end }}
            # For commands in the container, like `kubectl exec quipu-1 -- /quipu doctor`.
            - name: QUIPU_CA
              value: /etc/quipu/tls/ca.crt
            - name: QUIPU_TOKEN
              value: /etc/quipu/tls/admin.token
          ports:
            - name: clients
              containerPort: 7401
            {{- if include "quipu.sharedAddress" . }}
            - name: external
              containerPort: 7411
            {{- end }}
            - name: peers
              containerPort: 7501
            - name: http
              containerPort: 7601
          # After a crash, the node reads the last segment of each replica before it is ready.
          startupProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A node is ready once its replicas have caught up. So an update waits for this before it restarts the next node.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 5
          lifecycle:
            # Load balancers remove the pod before it receives SIGTERM. The kubelet executes `sleep`, because the image has
            # no shell.
            preStop:
              sleep:
                seconds: 5
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/quipu
            - name: tls
              mountPath: /etc/quipu/tls
              readOnly: true
      volumes:
        # Kubernetes updates these files when a secret changes, and the node reads them without a restart.
        - name: tls
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: {{ .Values.tls.secret }}
              {{- if .Values.certManager.issuerRef }}
              - secret:
                  name: {{ $name }}-certificate
                  items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
              {{- end }}
              {{- with .Values.tls.clientAuthoritiesSecret }}
              - secret:
                  name: {{ . }}
                  items: [{key: ca.crt, path: clients.crt}]
              {{- end }}
  # DURABILITY: with `Delete`, a mistaken `kubectl scale` would delete records. A node that gets the volume of a
  # removed node starts over, because of the setting `rejoin`.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}

{{- /*
Both checks share one pod. Helm stops at the first pod that fails, and `helm test --logs` would then
print the log that a second pod has left in an earlier run.

The quality gates and the scenario tests copy this pod to run other loads.
*/ -}}
{{- $tls := .Values.tls }}
{{- $privateCA := and $tls.enabled (not $tls.publicCA) }}
{{- $host := include "warren.ownHost" . }}
{{- $user := .Values.auth.username | urlquery | replace "+" "%20" }}
{{- $config := dict }}
{{- include "warren.flatten" (dict "into" $config "from" .Values.config "prefix" "") }}
{{- $vhost := get $config "default_vhost" | default "/" | urlquery | replace "+" "%20" }}
{{- $uri := printf "amqp://%s@%s/%s" $user $host $vhost }}
{{- if $tls.enabled }}
  {{- $ca := ternary "/etc/ssl/certs/ca-certificates.crt" "/etc/warren/tls/ca.crt" $tls.publicCA }}
  {{- $uri = printf "amqps://%s@%s/%s?cacertfile=%s&server_name_indication=%s" $user $host $vhost $ca (include "warren.certificateName" .) }}
{{- end }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "warren.name" . }}-test
  {{- include "warren.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  {{- include "warren.clientPod" . | nindent 2 }}
  {{- /* New queues avoid shards without a leader, so the load passes on a broken cluster. */}}
  {{- /* Images before 0.4.0 lack the command that checks all shards. */}}
  {{- if not (include "warren.isOldImage" .) }}
  initContainers:
    - name: check
      args: [cluster, check, --timeout=30s]
      {{- include "warren.adminContainer" . | nindent 6 }}
  {{- end }}
  containers:
    - name: test
      {{- include "warren.clientContainer" . | nindent 6 }}
      args:
        - perf
        - throughput
        - {{ printf "--uri=%s" $uri | quote }}
        - --prefix=helm-test-$(POD_UID)
        - --queues=12
        - --producers=3
        - --consumers=3
        - --messages=1200
        - --durable
        - --persistent
        - --confirm=100
        - --ack=each
        - --check
        - --patience=60
      env:
        - name: POD_UID
          valueFrom:
            fieldRef:
              fieldPath: metadata.uid
        - name: WARREN_PASSWORD
          valueFrom:
            secretKeyRef:
              name: {{ include "warren.authSecret" . | quote }}
              key: password
      {{- if $privateCA }}
      volumeMounts:
        - {name: tls, mountPath: /etc/warren/tls}
      {{- end }}
  volumes:
    {{- include "warren.authVolume" . | nindent 4 }}
    {{- if $privateCA }}
    - name: tls
      secret:
        secretName: {{ include "warren.tlsSecret" . | quote }}
        items:
          - {key: ca.crt, path: ca.crt}
    {{- end }}

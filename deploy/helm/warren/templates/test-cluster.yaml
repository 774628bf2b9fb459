{{- /*
New queues avoid shards without a leader, so the load in test.yaml passes on a broken cluster. This
pod checks all shards. Images before 0.4.0 lack its command.
*/ -}}
{{- if not (include "warren.isOldImage" .) }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "warren.name" . }}-check
  {{- include "warren.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  {{- include "warren.clientPod" . | nindent 2 }}
  containers:
    - name: check
      args: [cluster, check, --timeout=30s]
      {{- include "warren.adminContainer" . | nindent 6 }}
  volumes:
    {{- include "warren.authVolume" . | nindent 4 }}
{{- end }}

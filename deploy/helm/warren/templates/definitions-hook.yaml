{{- /*
A Job imports the definitions instead of `load_definitions`, so that an invalid file fails the
release and cannot keep a node from restarting.
*/ -}}
{{- $name := printf "%s-definitions" (include "warren.name" .) }}
{{- with .Values.definitions.json }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  {{- include "warren.metadata" $ | nindent 2 }}
data:
  definitions.json: {{ b64enc . | quote }}
{{- end }}
{{- /* An idle colour gets the file from `gate.py switch`, because its shovels must not start before. */}}
{{- $isActive := eq (include "warren.activeRelease" .) .Release.Name }}
{{- if and $isActive .Values.replicas (or .Values.definitions.json .Values.definitions.existingSecret) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "warren.name" . }}-import
  {{- include "warren.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 2
  activeDeadlineSeconds: 1800
  podFailurePolicy:
    rules:
      # Without --wait, the hook starts before the cluster has formed.
      - action: Ignore
        onExitCodes: {containerName: await-cluster, operator: NotIn, values: [0]}
      # Some objects were refused, and would be again.
      - action: FailJob
        onExitCodes: {containerName: import, operator: In, values: [3]}
  template:
    metadata:
      labels:
        {{- include "warren.releaseLabels" . | nindent 8 }}
    spec:
      {{- include "warren.clientPod" . | nindent 6 }}
      initContainers:
        - name: await-cluster
          args: [vhost, list]
          {{- include "warren.adminContainer" . | nindent 10 }}
      containers:
        - name: import
          args: [definitions, import, /etc/warren/definitions/definitions.json]
          {{- include "warren.adminContainer" . | nindent 10 }}
            - name: definitions
              mountPath: /etc/warren/definitions
      volumes:
        {{- include "warren.authVolume" . | nindent 8 }}
        - name: definitions
          secret:
            secretName: {{ .Values.definitions.existingSecret | default $name | quote }}
{{- end }}

{{- /*
Moves the queues off surplus nodes before the StatefulSet stops them. An upgrade that does not shrink
skips the hook, so that it can repair a cluster that is down. A rollback reuses the hooks of an old
revision, which cannot know the later size, and therefore always runs it.

In GitOps mode, the live size is unknown while the chart is rendered. The hook then always runs, and
reads the size from the live ConfigMap, which has not been updated yet.
*/ -}}
{{- $replicas := include "warren.replicas" . | int }}
{{- $gitOps := eq (include "warren.gitOps" .) "true" }}
{{- $shrinks := or $gitOps (gt (include "warren.liveReplicas" . | int) $replicas) }}
{{- if $replicas }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "warren.name" . }}-shrink
  {{- include "warren.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: {{ ternary "pre-upgrade,pre-rollback" "pre-rollback" $shrinks }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "warren.releaseLabels" . | nindent 8 }}
    spec:
      {{- include "warren.clientPod" . | nindent 6 }}
      containers:
        - name: shrink
          args:
            - cluster
            - resize
            - {{ quote $replicas }}
            - --shrink-only
            {{- if $gitOps }}
            - --deployed-size-file=/etc/warren/deployed/size
            {{- end }}
            {{- range until $replicas }}
            - --keep=warren@{{ include "warren.name" $ }}-{{ . }}
            {{- end }}
          {{- include "warren.adminContainer" . | nindent 10 }}
          {{- if $gitOps }}
            - name: deployed
              mountPath: /etc/warren/deployed
          {{- end }}
      volumes:
        {{- include "warren.authVolume" . | nindent 8 }}
        {{- if $gitOps }}
            # The first sync may create the Secret, for example from an ExternalSecret, after this hook.
            optional: true
        - name: deployed
          configMap:
            name: {{ include "warren.name" . }}
            optional: true
        {{- end }}
{{- end }}

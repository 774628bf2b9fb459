{{- $colour := .Values.blueGreen.colour }}
{{- if and .Values.limitRange.enabled (ne $colour "green") }}
apiVersion: v1
kind: LimitRange
metadata:
  name: {{ include "warren.name" . }}
  {{- include "warren.metadata" . | nindent 2 }}
spec:
  limits:
    - type: Container
      {{- omit .Values.limitRange "enabled" | toYaml | nindent 6 }}
{{- end }}
{{- if and .Values.resourceQuota.enabled (ne $colour "green") }}
---
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ include "warren.name" . }}
  {{- include "warren.metadata" . | nindent 2 }}
spec:
  hard:
    {{- if $colour }}
    {{- range $key, $value := .Values.resourceQuota.hard }}
    {{ quote $key }}: {{ include "warren.doubled" $value | quote }}
    {{- end }}
    {{- else }}
    {{- toYaml .Values.resourceQuota.hard | nindent 4 }}
    {{- end }}
{{- end }}

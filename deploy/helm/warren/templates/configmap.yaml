{{- $name := include "warren.name" . -}}
{{- $replicas := max 1 .Values.replicas | int -}}
{{- $host := include "warren.nodesHost" . -}}
{{- /* The first pods are listed by name, so that new pods wait for them instead of forming a second cluster. */ -}}
{{- $peers := list (printf "%s:25672" $host) -}}
{{- range until (min $replicas 3 | int) -}}
  {{- $peers = append $peers (printf "%s-%d.%s:25672" $name . $host) -}}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  {{- include "warren.metadata" . | nindent 2 }}
data:
  peers: {{ join "," $peers | quote }}
  size: {{ $replicas | quote }}
  {{- if .Values.blueGreen.colour }}
  # `gate.py switch` passes these addresses to `warren migrate`.
  nodes-host: {{ $host | quote }}
  shovel-uri: {{ include "warren.shovelUri" . | quote }}
  {{- end }}

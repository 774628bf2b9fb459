{{- $name := include "warren.name" . -}}
{{- $service := .Values.service -}}
{{- if ne .Values.blueGreen.colour "green" }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- include "warren.metadata" . | nindent 2 }}
  {{- with $service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $service.type }}
  {{- if ne $service.type "ClusterIP" }}
  externalTrafficPolicy: {{ $service.externalTrafficPolicy }}
  {{- end }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector:
    {{- $labels := include "warren.nodeLabels" . | fromYaml }}
    {{- set $labels "app.kubernetes.io/instance" (include "warren.activeRelease" .) | toYaml | nindent 4 }}
  ports:
    {{- range $port, $number := include "warren.clientPorts" . | fromYaml }}
    - name: {{ $port }}
      port: {{ $number }}
      {{- with get $service.nodePorts $port }}
      nodePort: {{ int . }}
      {{- end }}
    {{- end }}
{{- end }}
{{- with .Values.blueGreen.colour }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "warren.sharedName" $ }}-{{ . }}
  {{- include "warren.metadata" $ | nindent 2 }}
spec:
  selector:
    {{- include "warren.nodeLabels" $ | nindent 4 }}
  ports:
    {{- range $port, $number := include "warren.clientPorts" $ | fromYaml }}
    - {name: {{ $port }}, port: {{ $number }}}
    {{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  {{- include "warren.metadata" . | nindent 2 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  # Nodes must find each other before they can become ready, and Prometheus must see why they are not.
  publishNotReadyAddresses: true
  selector:
    {{- include "warren.nodeLabels" . | nindent 4 }}
  ports:
    - {name: cluster, port: 25672}
    - {name: metrics, port: 15692}

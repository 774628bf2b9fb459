{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "warren.name" . }}
  {{- include "warren.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "warren.nodeLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 25672
      from:
        - podSelector:
            matchLabels:
              {{- include "warren.releaseLabels" . | nindent 14 }}
        {{- with .Values.blueGreen.colour }}
        # `warren migrate` runs in a pod of the other colour.
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: warren
              app.kubernetes.io/instance: {{ include "warren.sharedName" $ }}{{ eq . "blue" | ternary "-green" "" }}
        {{- end }}
    - ports:
        {{- range include "warren.clientPorts" . | fromYaml }}
        - port: {{ . }}
        {{- end }}
      from:
        - podSelector: {}
        {{- with .Values.networkPolicy.clients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- /* An empty `from` would admit every peer. */}}
    {{- with .Values.networkPolicy.monitoring }}
    - ports:
        - port: 15692
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}

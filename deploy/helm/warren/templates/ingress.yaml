{{- $ingress := .Values.ingress | default dict }}
{{- if and $ingress.enabled (ne .Values.blueGreen.colour "green") }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ include "warren.name" . }}
  {{- include "warren.metadata" . | nindent 2 }}
  {{- with $ingress.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with $ingress.tlsSecret }}
  tls:
    - hosts: [{{ quote $ingress.host }}]
      secretName: {{ quote . }}
  {{- end }}
  rules:
    - host: {{ quote $ingress.host }}
      http:
        paths:
          - path: {{ include "warren.consolePath" . | quote }}
            pathType: Prefix
            backend:
              service:
                name: {{ include "warren.name" . }}
                port:
                  name: {{ ternary "https" "http" .Values.tls.enabled }}
{{- end }}

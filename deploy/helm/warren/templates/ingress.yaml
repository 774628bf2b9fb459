{{- $ingress := .Values.ingress | default dict }}
{{- if and $ingress.enabled (ne .Values.blueGreen.colour "green") }}
{{- $tls := .Values.tls.enabled }}
{{- $routes := dict }}
{{- with $ingress.host }}
  {{- $_ := set $routes . (dict "path" (include "warren.consolePath" $) "port" (ternary "https" "http" $tls)) }}
{{- end }}
{{- range $protocol, $host := $ingress.webSocketHosts }}
  {{- if not (has $protocol $.Values.protocols) }}
    {{- fail (printf "ingress.webSocketHosts names a disabled protocol: add %s to protocols" $protocol) }}
  {{- else if hasKey $routes $host }}
    {{- fail (printf "the Ingress already uses the host %s: choose another one for ingress.webSocketHosts.%s" $host $protocol) }}
  {{- end }}
  {{- $_ := set $routes $host (dict "path" "/" "port" (print $protocol (ternary "-tls" "" $tls))) }}
{{- end }}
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
    - hosts: {{ keys $routes | sortAlpha | toJson }}
      secretName: {{ quote . }}
  {{- end }}
  rules:
    {{- range $host, $route := $routes }}
    - host: {{ quote $host }}
      http:
        paths:
          - path: {{ quote $route.path }}
            pathType: Prefix
            backend:
              service:
                name: {{ include "warren.name" $ }}
                port:
                  name: {{ $route.port }}
    {{- end }}
{{- end }}

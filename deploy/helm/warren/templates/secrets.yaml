{{- /* The Secrets outlive the release, because the volumes and the clients' trust do too. */ -}}
{{- $isOwner := ne .Values.blueGreen.colour "green" }}
{{- if and $isOwner (not .Values.auth.existingSecret) }}
{{- $name := include "warren.authSecret" . }}
{{- $old := lookup "v1" "Secret" .Release.Namespace $name | dig "data" dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  {{- include "warren.metadata" . | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  username: {{ b64enc .Values.auth.username | quote }}
  password: {{ b64enc .Values.auth.password | default $old.password | default (randAlphaNum 32 | b64enc) | quote }}
  cluster-secret: {{ get $old "cluster-secret" | default (randAlphaNum 48 | b64enc) | quote }}
{{- end }}

{{- if and $isOwner .Values.tls.enabled (not .Values.tls.existingSecret) }}
{{- $name := include "warren.tlsSecret" . }}
{{- $service := include "warren.name" . }}
{{- $namespaced := printf "%s.%s" $service .Release.Namespace }}
{{- $names := list $service $namespaced (print $namespaced ".svc") (include "warren.serviceHost" .) (include "warren.nodesHost" .) "localhost" }}
{{- $addresses := list }}
{{- range .Values.tls.hostnames }}
  {{- if regexMatch "^[0-9.]+$" . }}{{ $addresses = append $addresses . }}{{ else }}{{ $names = append $names . }}{{ end }}
{{- end }}
{{- $data := lookup "v1" "Secret" .Release.Namespace $name | dig "data" dict }}
{{- if not (get $data "ca.key") }}
  {{- $ca := genCA (printf "%s CA" $service) 3650 }}
  {{- $data = dict "ca.crt" (b64enc $ca.Cert) "ca.key" (b64enc $ca.Key) }}
{{- end }}
{{- /* The certificate is issued again if the names change, and at the first upgrade of each year. */}}
{{- $issuedFor := printf "%s %s" (now | date "2006") (concat $names $addresses | join ",") | b64enc }}
{{- if ne (get $data "issued-for") $issuedFor }}
  {{- $certificate := genSignedCert $service $addresses $names 825 (buildCustomCert (get $data "ca.crt") (get $data "ca.key")) }}
  {{- $data = merge (dict "tls.crt" (b64enc $certificate.Cert) "tls.key" (b64enc $certificate.Key) "issued-for" $issuedFor) $data }}
{{- end }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $name }}
  {{- include "warren.metadata" . | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}

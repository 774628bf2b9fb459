{{/* The name of the blue release, which owns the clients' Service, the Secrets and the namespace's limits. */}}
{{- define "warren.sharedName" -}}
{{- $name := include "warren.name" . -}}
{{- ternary (trimSuffix "-green" $name) $name (eq .Values.blueGreen.colour "green") -}}
{{- end -}}

{{/* The release that the clients' Service selects. An upgrade must keep the choice of `gate.py switch`. */}}
{{- define "warren.activeRelease" -}}
{{- $shared := include "warren.sharedName" . -}}
{{- $live := lookup "v1" "Service" .Release.Namespace $shared | dig "spec" "selector" "app.kubernetes.io/instance" "" -}}
{{- if eq $live (print $shared "-green") -}}
{{- $live -}}
{{- else -}}
{{- ternary $shared .Release.Name (eq .Values.blueGreen.colour "green") -}}
{{- end -}}
{{- end -}}

{{/* The host that reaches this release's nodes even while the other colour is active. */}}
{{- define "warren.ownHost" -}}
{{- with .Values.blueGreen.colour -}}
{{ include "warren.sharedName" $ }}-{{ . }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
{{- else -}}
{{ include "warren.serviceHost" . }}
{{- end -}}
{{- end -}}

{{/* A name that the certificate is valid for. Both colours present the same certificate. */}}
{{- define "warren.certificateName" -}}
{{ first .Values.tls.hostnames | default (include "warren.serviceHost" .) }}
{{- end -}}

{{/* The directory with the private CA's certificate, or nothing. Shovels may read it, so it has no key. */}}
{{- define "warren.caDirectory" -}}
{{- if and .Values.blueGreen.colour .Values.tls.enabled (not .Values.tls.publicCA) -}}
/etc/warren/ca
{{- end -}}
{{- end -}}

{{/* The address from which the other colour's shovels take this release's messages. */}}
{{- define "warren.shovelUri" -}}
{{- if .Values.tls.enabled -}}
amqps://{{ include "warren.ownHost" . }}?server_name_indication={{ include "warren.certificateName" . }}
{{- with include "warren.caDirectory" . }}&cacertfile={{ . }}/ca.crt{{ end -}}
{{- else -}}
amqp://{{ include "warren.ownHost" . }}
{{- end -}}
{{- end -}}

{{/* Appends `item` to the setting `key`, which is a list or a comma-separated string. */}}
{{- define "warren.appendSetting" -}}
{{- $old := get .settings .key | default list -}}
{{- $items := kindIs "slice" $old | ternary $old (toString $old | splitList ",") -}}
{{- $_ := set .settings .key (append $items .item) -}}
{{- end -}}

{{/* Changes the flattened `settings`, so that shovels may connect to the other colour. */}}
{{- define "warren.allowShovels" -}}
{{- $settings := .settings -}}
{{- with .root -}}
  {{- with include "warren.caDirectory" . -}}
    {{- include "warren.appendSetting" (dict "settings" $settings "key" "warren.amqp_client.certificate_dirs" "item" .) -}}
  {{- end -}}
  {{- if and .Values.blueGreen.colour (hasKey $settings "warren.amqp_client.allowed_hosts") -}}
    {{- $other := eq .Values.blueGreen.colour "green" | ternary "blue" "green" -}}
    {{- $host := printf "%s-%s.%s.svc.%s" (include "warren.sharedName" .) $other .Release.Namespace .Values.clusterDomain -}}
    {{- include "warren.appendSetting" (dict "settings" $settings "key" "warren.amqp_client.allowed_hosts" "item" $host) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Twice a Kubernetes quantity, such as 12, "1.5" or 148Gi. */}}
{{- define "warren.doubled" -}}
{{- $text := kindIs "string" . | ternary . (toJson .) -}}
{{- $number := regexFind "^[0-9.]+" $text -}}
{{ mulf $number 2 | toJson }}{{ trimPrefix $number $text }}
{{- end -}}

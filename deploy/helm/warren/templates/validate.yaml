{{- /* Refuses combinations of values. values.schema.json checks names and types, but cannot say what to change. */ -}}
{{- $v := .Values -}}
{{- $name := include "warren.name" . -}}
{{- $replicas := int $v.replicas -}}
{{- $most := $v.autoscaling.enabled | ternary (int $v.autoscaling.maxReplicas) $replicas -}}

{{- if or (gt (len $name) 50) (not (regexMatch "^[a-z][a-z0-9-]*$" $name)) -}}
  {{- fail (printf "%q cannot be a host name: use a shorter release name that begins with a letter and has no dots" $name) -}}
{{- end -}}
{{- if and $v.auth.password $v.auth.existingSecret -}}
  {{- fail "auth.password and auth.existingSecret are both set: remove one of them" -}}
{{- end -}}
{{- if eq $v.auth.username "guest" -}}
  {{- fail "guest cannot log in from another pod: set auth.username to another name" -}}
{{- end -}}
{{- if and $v.definitions.json $v.definitions.existingSecret -}}
  {{- fail "definitions.json and definitions.existingSecret are both set: remove one of them" -}}
{{- end -}}

{{- if include "warren.gitOps" . -}}
  {{- if not $v.auth.existingSecret -}}
    {{- fail "with gitOps.enabled, the chart cannot keep a generated password: set auth.existingSecret to a Secret with the keys password and cluster-secret" -}}
  {{- end -}}
  {{- if and $v.tls.enabled (not $v.tls.existingSecret) -}}
    {{- fail "with gitOps.enabled, the chart cannot keep a generated certificate: set tls.existingSecret" -}}
  {{- end -}}
  {{- if $v.autoscaling.enabled -}}
    {{- fail "with gitOps.enabled, each sync would stop the nodes that the autoscaler has added: set autoscaling.enabled=false" -}}
  {{- end -}}
  {{- if $v.blueGreen.colour -}}
    {{- fail "with gitOps.enabled, each sync would move the clients back to blue: remove blueGreen.colour" -}}
  {{- end -}}
  {{- if include "warren.isOldImage" . -}}
    {{- fail "with gitOps.enabled, the hook of every sync would fail with this image: set image.tag to 0.4.0 or later" -}}
  {{- end -}}
  {{- if not $replicas -}}
    {{- fail "with gitOps.enabled, a stopped cluster would forget its size and could restart with too few nodes: set replicas to at least 1" -}}
  {{- end -}}
{{- end -}}

{{- if and ($v.ingress).enabled (not $v.ingress.host) (not $v.ingress.webSocketHosts) -}}
  {{- fail "ingress.enabled needs a host name: set ingress.host or ingress.webSocketHosts" -}}
{{- end -}}

{{- with $v.blueGreen.colour -}}
  {{- if ne $name $.Release.Name -}}
    {{- fail "blueGreen.colour needs a release name that contains \"warren\"" -}}
  {{- else if ne (eq . "green") (hasSuffix "-green" $name) -}}
    {{- fail (printf "the release %s cannot be %s: name the green release like the blue one, followed by -green" $name .) -}}
  {{- end -}}
{{- else -}}
  {{- if ne (include "warren.activeRelease" $) $.Release.Name -}}
    {{- fail (printf "the clients use the release %s-green: keep blueGreen.colour=blue, or switch them to blue first" $name) -}}
  {{- end -}}
{{- end -}}

{{- range $key := list "allowPlaintext" "existingSecret" "publicCA" "hostnames" -}}
  {{- if and (index $v.tls $key) (not $v.tls.enabled) -}}
    {{- fail (printf "tls.%s is set, but TLS is off: set tls.enabled=true" $key) -}}
  {{- end -}}
{{- end -}}
{{- if and $v.tls.publicCA (not $v.tls.existingSecret) -}}
  {{- fail "tls.publicCA needs a certificate from such a CA: set tls.existingSecret" -}}
{{- end -}}
{{- range $key := list "region" "endpoint" "existingSecret" -}}
  {{- if and (index $v.backup.s3 $key) (not $v.backup.s3.url) -}}
    {{- fail (printf "backup.s3.%s is set without a bucket: set backup.s3.url to s3://BUCKET/PREFIX" $key) -}}
  {{- end -}}
{{- end -}}

{{- if $v.autoscaling.enabled -}}
  {{- if or (lt $replicas 3) (gt $replicas $most) -}}
    {{- fail "with autoscaling, set replicas to at least 3 and at most autoscaling.maxReplicas" -}}
  {{- end -}}
  {{- if not (dig "requests" "cpu" "" ($v.resources | default dict)) -}}
    {{- fail "the autoscaler compares CPU use with the request: set resources.requests.cpu" -}}
  {{- end -}}
{{- end -}}

{{- range $port, $_ := $v.service.nodePorts -}}
  {{- if eq $v.service.type "ClusterIP" -}}
    {{- fail "service.nodePorts is set: set service.type to NodePort or LoadBalancer" -}}
  {{- else if not (hasKey (include "warren.clientPorts" $ | fromYaml) $port) -}}
    {{- fail (printf "the port %s is closed: remove service.nodePorts.%s, or change tls.enabled or tls.allowPlaintext" $port $port) -}}
  {{- end -}}
{{- end -}}
{{- if and $v.service.loadBalancerSourceRanges (ne $v.service.type "LoadBalancer") -}}
  {{- fail "service.loadBalancerSourceRanges would have no effect: set service.type=LoadBalancer" -}}
{{- end -}}

{{- if $v.resourceQuota.enabled -}}
  {{- if not $v.resourceQuota.hard -}}
    {{- fail "resourceQuota.enabled needs limits: set resourceQuota.hard" -}}
  {{- end -}}
  {{- $storage := get $v.resourceQuota.hard "requests.storage" | toString -}}
  {{- $unit := regexFind "[A-Za-z]+" $v.persistence.size -}}
  {{- $total := trimSuffix $unit $v.persistence.size | mul $most -}}
  {{- if and (hasSuffix $unit $storage) (lt (trimSuffix $unit $storage | int64) $total) -}}
    {{- fail (printf "the quota is too small for %d volumes: raise resourceQuota.hard.requests.storage to at least %d%s" $most $total $unit) -}}
  {{- end -}}
  {{- /* Hooks and tests need one more pod. */ -}}
  {{- range $key, $needed := dict "pods" (add1 $most) "persistentvolumeclaims" $most -}}
    {{- if and (hasKey $v.resourceQuota.hard $key) (lt (int (index $v.resourceQuota.hard $key)) (int $needed)) -}}
      {{- fail (printf "the quota is too small for %d nodes: raise resourceQuota.hard.%s to at least %d" $most $key $needed) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- $config := dict -}}
{{- include "warren.flatten" (dict "into" $config "from" $v.config "prefix" "") -}}
{{- $managed := dict
  "warren.join" "replicas" "warren.bootstrap_expect" "replicas" "warren.advertise" "clusterDomain"
  "warren.node_name" "the release name" "warren.data_dir" "persistence" "warren.zone" "zones"
  "default_user" "auth.username" "default_pass" "auth.password" "warren.cluster.secret" "auth.existingSecret" -}}
{{- range $key, $source := $managed -}}
  {{- if hasKey $config $key -}}
    {{- fail (printf "the chart derives %s from %s: remove it from config" $key $source) -}}
  {{- end -}}
{{- end -}}

{{- range $key, $_ := $config -}}
  {{- if regexMatch "^(listeners[.](tcp|ssl)([.]default)?|warren[.](listeners[.]tcp|cluster_addr)|(management[.](tcp|ssl)|prometheus[.]tcp)[.](port|ip)|distribution[.]listener[.].*)$" $key -}}
    {{- fail (printf "the Services and probes depend on the chart's ports: remove %s from config, and use the values under tls and service" $key) -}}
  {{- end -}}
{{- end -}}

{{- if and $v.tls.existingSecret (not $v.tls.publicCA) -}}
  {{- with lookup "v1" "Secret" .Release.Namespace $v.tls.existingSecret -}}
    {{- if not (dig "data" "ca.crt" "" .) -}}
      {{- fail (printf "the Secret %s has no ca.crt: add it, or set tls.publicCA=true" $v.tls.existingSecret) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}

{{- /*
A rollout begins with the last pod even if another one is down, which would cost shards their majority.
A rollout that has begun, and a cluster without a majority, can still be repaired.
*/ -}}
{{- $ready := dig "status" "readyReplicas" 0 $live | int -}}
{{- $size := dig "spec" "replicas" 0 $live | int -}}
{{- $isRolling := ne (dig "status" "currentRevision" "" $live) (dig "status" "updateRevision" "" $live) -}}
{{- if and (lt $ready (min $size $replicas | int)) (gt (mul 2 $ready) $size) (not $isRolling) (not $v.restartWhileDegraded) -}}
  {{- $old := $live.spec.template -}}
  {{- if or (ne (first $old.spec.containers).image (include "warren.image" .)) (ne (get $old.metadata.annotations "warren.toml" | trim) (include "warren.config" . | trim)) -}}
    {{- fail (printf "only %d of %d pods are ready, so a rolling restart could stop some queues: repair the pods first, or set restartWhileDegraded=true" $ready $size) -}}
  {{- end -}}
{{- end -}}

{{- /* The API server would refuse this too, but only after the pre-upgrade hook has removed nodes. */ -}}
{{- range dig "spec" "volumeClaimTemplates" list $live -}}
  {{- $size := .spec.resources.requests.storage -}}
  {{- $class := .spec.storageClassName | default "" -}}
  {{- $wanted := $v.persistence.size -}}
  {{- /* The API server rewrites 1024Gi as 1Ti, so only sizes in the same unit are compared. */ -}}
  {{- $sameUnit := eq (regexFind "[A-Za-z]+" $size) (regexFind "[A-Za-z]+" $wanted) -}}
  {{- if or (and $sameUnit (ne $size $wanted)) (ne $class $v.persistence.storageClass) -}}
    {{- fail (printf "a StatefulSet's volumes cannot change: set persistence.size=%s and persistence.storageClass=%q, or follow \"Enlarge the volumes\" in docs/operate/kubernetes.md" $size $class) -}}
  {{- end -}}
{{- end -}}

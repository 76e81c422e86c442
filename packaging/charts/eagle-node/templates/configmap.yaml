{{- $service := printf "%s.%s.svc.%s" .Release.Name .Release.Namespace .Values.clusterDomain }}
{{- $config := dict "role" "auto" "join" (list (print "dns:" $service)) "cluster-key-file" "/etc/eagle-node/secret/cluster.key" }}
{{- if and .Values.mirror.check (ne .Values.mirror.action "uninstall") }}
{{- $_ := set $config "mirror-check-file" "/run/eagle-node/mirror-check.json" }}
{{- end }}
{{- if .Values.containerdStore.enabled }}
{{- $_ := set $config "containerd-store" "/host/containerd" }}
{{- end }}
{{- with .Values.preheat.pullSecrets }}
{{- $_ := set $config "preheat-docker-config" (include "eagle-node.pullSecretFiles" . | fromJsonArray) }}
{{- end }}
{{- range $port := list "metrics" "models" }}
{{- if and (get $.Values $port).enabled (hasKey $.Values.config (print $port "-listen")) }}
{{- fail (printf "config.%s-listen: %s.enabled sets it; leave out one of the two" $port $port) }}
{{- end }}
{{- end }}
{{- $proxyPort := get .Values.config "proxy-listen" | toString | regexFind "(^[^:]*|\\]):[0-9]+$" }}
{{- if and (eq .Values.mirror.action "install") $proxyPort (not (hasSuffix ":14302" $proxyPort)) }}
{{- fail "config.proxy-listen: keep the port 14302, or set mirror.action=none and configure the runtime yourself" }}
{{- end }}
{{- $keep := list }}
{{- range .Values.keep }}
{{- $entry := dict "name" .name }}
{{- with .nodeSelector }}
{{- if not $.Values.hostLabels }}{{ fail "keep: a nodeSelector needs hostLabels=true" }}{{ end }}
{{- $_ := set $entry "selector" . }}
{{- $_ := set $config "labels-file" "/run/eagle-node/labels.json" }}
{{- end }}
{{- with .pullSecrets }}
{{- $_ := set $entry "docker-config" (include "eagle-node.pullSecretFiles" . | fromJsonArray) }}
{{- end }}
{{- with .include }}{{ $_ := set $entry "include" . }}{{ end }}
{{- with .tokenSecret }}{{ $_ := set $entry "token-file" (printf "/etc/eagle-node/logins/%s.token" .) }}{{ end }}
{{- $keep = append $keep $entry }}
{{- $_ := set $config "keep" $keep }}
{{- end }}
{{- range $name, $value := .Values.config }}
{{- /* Helm reads integers as floats, but TOML distinguishes them. */}}
{{- if and (kindIs "float64" $value) (eq $value (floor $value)) }}{{ $value = int64 $value }}{{ end }}
{{- $_ := set $config $name $value }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "eagle-node.selector" . | nindent 4 }}
data:
  config.toml: |
    {{- toToml $config | trim | nindent 4 }}

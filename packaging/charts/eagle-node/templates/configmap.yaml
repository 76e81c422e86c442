{{- $service := printf "%s.%s.svc.%s" .Release.Name .Release.Namespace .Values.clusterDomain }}
{{- $config := dict "role" "auto" "join" (list (print "dns:" $service)) "cluster-key-file" "/etc/eagle-node/secret/cluster.key" }}
{{- range $name, $value := .Values.config }}
{{- /* Helm reads integers as floats, but TOML distinguishes them. */}}
{{- if and (kindIs "float64" $value) (eq $value (floor $value)) }}{{ $value = int64 $value }}{{ end }}
{{- $_ := set $config $name $value }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "eagle-node.selector" . | nindent 4 }}
data:
  config.toml: |
    {{- toToml $config | trim | nindent 4 }}

{{- if .Values.startupTaint.enabled }}
{{- if not (and .Values.mirror.check .Values.podConditions) }}
{{- fail "startupTaint.enabled needs mirror.check=true and podConditions=true: they tell when a host pulls through its node" }}
{{- end }}
{{- $name := print .Release.Name "-untaint" }}
{{- $pods := dict "apiGroups" (list "") "resources" (list "pods") "verbs" (list "list") }}
{{- $daemonSet := dict "apiGroups" (list "apps") "resources" (list "daemonsets") "resourceNames" (list .Release.Name) "verbs" (list "get") }}
{{- $nodes := dict "apiGroups" (list "") "resources" (list "nodes") "verbs" (list "watch" "patch") }}
{{- $arguments := list "untaint" (print "--taint=" .Values.startupTaint.key) (print "--daemon-set=" .Release.Name) (printf "--timeout=%d" (int .Values.startupTaint.timeoutSeconds)) }}
{{ include "eagle-node.account" (dict "name" $name "rules" (list $pods $daemonSet) "root" .) }}
{{- include "eagle-node.role" (dict "name" $name "rules" (list $nodes) "isCluster" true "root" .) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
spec:
  replicas: {{ .Values.startupTaint.replicas }}
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}}
    spec:
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}}
      {{- include "eagle-node.helperPod" (dict "name" $name "arguments" $arguments "root" .) | nindent 6 }}
{{- end }}

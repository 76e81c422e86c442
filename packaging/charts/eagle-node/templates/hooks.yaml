{{- if include "eagle-node.hasCluster" . }}
{{- $image := include "eagle-node.image" . }}
{{- $timeout := printf "--timeout=%d" (int .Values.helpers.timeoutSeconds) }}
{{- $ours := print "--daemon-set=" .Release.Name }}
{{- $daemonSet := dict "apiGroups" (list "apps") "resources" (list "daemonsets") "resourceNames" (list .Release.Name) }}

{{- /* helm test: on each host a pod pulls an image that only the node of that host has. */}}
{{- $name := print .Release.Name "-test" }}
{{- $pods := dict "apiGroups" (list "") "resources" (list "pods") "verbs" (list "get" "list" "create" "delete") }}
{{- $rules := list $pods (merge (dict "verbs" (list "get")) $daemonSet) }}
{{- $arguments := concat (list "test" $ours $timeout (print "--pod=" $name)) (include "eagle-node.registries" . | fromYamlArray) }}
{{ include "eagle-node.account" (dict "name" $name "event" "test" "rules" $rules "root" .) }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  # It stays, for "helm test --logs".
  annotations:
    helm.sh/hook: test
spec:
  restartPolicy: Never
  {{- include "eagle-node.helperPod" (dict "name" $name "arguments" $arguments "root" .) | nindent 2 }}

{{- /* helm upgrade: each host pulls the new image while its old node still runs. */}}
{{- $running := dig "spec" "template" "spec" "containers" list (lookup "apps/v1" "DaemonSet" .Release.Namespace .Release.Name) }}
{{- if and $running (ne (first $running).image $image) }}
{{- /* The name is a label too: with a release of 53 characters, 10 are left. */}}
{{- $name := print .Release.Name "-new-image" }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}}
    spec:
      automountServiceAccountToken: false
      {{- /* Without a priority these pods evict no others from a full host. */}}
      {{- $root := dict "Values" (omit .Values "priorityClassName") }}
      {{- include "eagle-node.placement" (dict "tolerations" .Values.tolerations "root" $root) | nindent 6 }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        runAsUser: 65532
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: idle
          {{- include "eagle-node.container" . | nindent 10 }}
          args: [kubernetes, idle]
          resources:
            {{- toYaml .Values.helpers.resources | nindent 12 }}
---
{{- $rules := list (merge (dict "verbs" (list "get") "resourceNames" (list $name)) $daemonSet) }}
{{- $arguments := list "wait" (print "--daemon-set=" $name) $timeout }}
{{ include "eagle-node.job" (dict "name" $name "event" "pre-upgrade" "rules" $rules "arguments" $arguments "root" .) }}
{{- end }}

{{- /* helm uninstall: the pods restart, and restore the runtime's configuration. */}}
{{- if eq .Values.mirror.action "install" }}
---
{{- $rules := list (merge (dict "verbs" (list "get" "patch")) $daemonSet) }}
{{- $arguments := list "uninstall" $ours $timeout }}
{{ include "eagle-node.job" (dict "name" (print .Release.Name "-uninstall") "event" "pre-delete" "rules" $rules "arguments" $arguments "root" .) }}
{{- end }}
{{- end }}

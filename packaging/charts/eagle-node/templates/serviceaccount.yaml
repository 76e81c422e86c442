# Only the containers prepare and agent get its token. The node does not use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "eagle-node.selector" . | nindent 4 }}
automountServiceAccountToken: false
{{- if .Values.hostLabels }}
{{- $nodes := dict "apiGroups" (list "") "resources" (list "nodes") "verbs" (list "get") }}
{{- include "eagle-node.role" (dict "name" .Release.Name "rules" (list $nodes) "isCluster" true "root" .) }}
{{- end }}
{{- if .Values.podConditions }}
{{- $status := dict "apiGroups" (list "") "resources" (list "pods/status") "verbs" (list "get" "patch") }}
{{- include "eagle-node.role" (dict "name" .Release.Name "rules" (list $status) "root" .) }}
{{- end }}

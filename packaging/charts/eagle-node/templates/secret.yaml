{{- if not .Values.clusterKey.existingSecret }}
{{- /* Without a cluster (helm template), each call generates a new key. */}}
{{- $present := (lookup "v1" "Secret" .Release.Namespace .Release.Name).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "eagle-node.selector" . | nindent 4 }}
data:
  cluster.key: {{ get $present "cluster.key" | default (randBytes 32 | b64enc) }}
{{- end }}

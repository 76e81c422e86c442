{{- /*
A hook makes the key once. It is in no revision, so no rollback brings back a replaced key.
Without a cluster (helm template), each call generates a new key.
*/}}
{{- $present := lookup "v1" "Secret" .Release.Namespace .Release.Name }}
{{- $notes := dig "metadata" "annotations" dict $present }}
{{- /* Earlier charts had it in each revision. Helm would delete it, unless it is marked first. */}}
{{- $needsMark := and (eq (get $notes "meta.helm.sh/release-name") .Release.Name) (not (get $notes "helm.sh/resource-policy")) }}
{{- if or $needsMark (not (or $present .Values.clusterKey.existingSecret)) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "eagle-node.selector" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    {{- if and (not $present) (include "eagle-node.hasCluster" .) }}
    helm.sh/hook: pre-install,pre-upgrade
    {{- end }}
data:
  cluster.key: {{ dig "data" "cluster.key" (randBytes 32 | b64enc) $present }}
{{- end }}

# The node does not use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "eagle-node.selector" . | nindent 4 }}
automountServiceAccountToken: false

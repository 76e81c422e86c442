# The nodes look each other up by this name.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "eagle-node.selector" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "eagle-node.selector" . | nindent 4 }}
  ports:
    - name: peer
      port: {{ include "eagle-node.peerPort" . }}
      protocol: TCP
    # The port name defines the SRV record that nodes query first.
    - name: eagle-node
      port: {{ include "eagle-node.peerPort" . }}
      protocol: UDP
    {{- if .Values.metrics.enabled }}
    - name: metrics
      port: 14305
      protocol: TCP
    {{- end }}

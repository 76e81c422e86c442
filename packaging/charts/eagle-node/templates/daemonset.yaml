apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "eagle-node.selector" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "eagle-node.selector" . | nindent 6 }}
  updateStrategy:
    {{- toYaml .Values.updateStrategy | nindent 4 }}
  template:
    metadata:
      labels:
        {{- include "eagle-node.selector" . | nindent 8 }}
      annotations:
        # Pods restart when their configuration changes.
        checksum/config: {{ include (print $.Template.BasePath "/configmap.yaml") . | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ .Release.Name }}
      automountServiceAccountToken: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      # The node would read service link variables as options.
      enableServiceLinks: false
      # containerd reaches the node of its host at 127.0.0.1, and hosts reach each other directly.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      terminationGracePeriodSeconds: 30
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        # The host's files belong to root. All capabilities are dropped.
        runAsUser: 0
        runAsGroup: 0
        seccompProfile: {type: RuntimeDefault}
        {{- with .Values.seLinuxOptions }}
        seLinuxOptions:
          {{- toYaml . | nindent 10 }}
        {{- end }}
      {{- if ne .Values.mirror.action "none" }}
      initContainers:
        # The configuration persists when the pod stops. Pulls then go to the registries.
        - name: mirror
          image: {{ include "eagle-node.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: {{ include "eagle-node.mirror" (dict "action" .Values.mirror.action "root" .) }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: runtime, mountPath: /host{{ include "eagle-node.runtimePath" . }}}
            {{- if ne .Values.mirror.runtime "containerd" }}
            - {name: generated, mountPath: /host{{ include "eagle-node.generatedPath" . }}, readOnly: true}
            {{- end }}
            - {name: copies, mountPath: /host/etc/eagle-node}
            - {name: tmp, mountPath: /tmp}
      {{- end }}
      containers:
        - name: eagle-node
          image: {{ include "eagle-node.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [run, --config, /etc/eagle-node/config/config.toml]
          env:
            - name: EAGLE_NODE_ADVERTISE
              valueFrom:
                fieldRef:
                  fieldPath: status.hostIP
            {{- if not (hasKey .Values.config "zone") }}
            # Pods have this label from Kubernetes 1.35 on; before, the variable is empty.
            - name: EAGLE_NODE_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- end }}
            {{- if .Values.metrics.enabled }}
            - name: EAGLE_NODE_METRICS_LISTEN
              value: 0.0.0.0:14305
            {{- end }}
          ports:
            - {name: peer, containerPort: 14301, hostPort: 14301, protocol: TCP}
            - {name: peer-udp, containerPort: 14301, hostPort: 14301, protocol: UDP}
            {{- if eq (toString .Values.config.transport) "bittorrent" }}
            - {name: metainfo, containerPort: 14306, hostPort: 14306, protocol: TCP}
            - {name: torrent, containerPort: 14307, hostPort: 14307, protocol: TCP}
            {{- end }}
            {{- if .Values.metrics.enabled }}
            - {name: metrics, containerPort: 14305, hostPort: 14305, protocol: TCP}
            {{- end }}
          # With hostNetwork, the kubelet probes the host's loopback address.
          startupProbe:
            httpGet: {host: 127.0.0.1, port: 14303, path: /healthz}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {host: 127.0.0.1, port: 14303, path: /healthz}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 14303, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/eagle-node}
            - {name: config, mountPath: /etc/eagle-node/config, readOnly: true}
            - {name: secret, mountPath: /etc/eagle-node/secret, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: data
          hostPath: {path: {{ .Values.dataPath }}, type: DirectoryOrCreate}
        - name: config
          configMap: {name: {{ .Release.Name }}}
        - name: secret
          secret: {secretName: {{ include "eagle-node.secret" . }}, defaultMode: 0400}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if ne .Values.mirror.action "none" }}
        - name: runtime
          hostPath: {path: {{ include "eagle-node.runtimePath" . }}, type: DirectoryOrCreate}
        {{- if ne .Values.mirror.runtime "containerd" }}
        - name: generated
          hostPath: {path: {{ include "eagle-node.generatedPath" . }}, type: Directory}
        {{- end }}
        # Copies of the changed files, and of the CAs of registries
        - name: copies
          hostPath: {path: /etc/eagle-node, type: DirectoryOrCreate}
        {{- end }}

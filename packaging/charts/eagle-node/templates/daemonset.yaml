{{- $checks := and .Values.mirror.check (ne .Values.mirror.action "uninstall") }}
{{- $followsLabels := false }}
{{- $pullSecrets := .Values.preheat.pullSecrets }}
{{- $tokenSecrets := list }}
{{- range .Values.keep }}
{{- with .tokenSecret }}{{ $tokenSecrets = append $tokenSecrets . }}{{ end }}
{{- if .nodeSelector }}{{ $followsLabels = true }}{{ end }}
{{- $pullSecrets = concat $pullSecrets (.pullSecrets | default list) }}
{{- end }}
{{- $peerPort := include "eagle-node.peerPort" . }}
{{- $socket := include "eagle-node.socket" . -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace | quote }}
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
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        kubectl.kubernetes.io/default-container: eagle-node
        # Pods restart when their configuration changes.
        checksum/config: {{ include (print $.Template.BasePath "/configmap.yaml") . | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ .Release.Name }}
      automountServiceAccountToken: false
      # containerd reaches the node of its host at 127.0.0.1, and hosts reach each other directly.
      hostNetwork: true
      dnsPolicy: {{ .Values.dnsPolicy }}
      terminationGracePeriodSeconds: 30
      {{- include "eagle-node.placement" (dict "tolerations" .Values.tolerations "root" .) | nindent 6 }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        # The host's files belong to root.
        runAsUser: 0
        runAsGroup: 0
        seccompProfile: {type: RuntimeDefault}
        {{- with .Values.seLinuxOptions }}
        seLinuxOptions:
          {{- toYaml . | nindent 10 }}
        {{- end }}
      initContainers:
        # Completes the configuration with what only this host knows.
        - name: prepare
          {{- include "eagle-node.container" . | nindent 10 }}
          args:
            - kubernetes
            - prepare
            - --config=/etc/eagle-node/config/config.toml
            - --state-dir=/run/eagle-node
            {{- if .Values.hostLabels }}
            - --host=$(HOST_NAME)
            {{- end }}
            {{- if .Values.hostCertificates }}
            - --root=/host
            {{- end }}
            {{- if .Values.hostDNS }}
            - --cluster-dns
            {{- end }}
          env:
            - {name: HOST_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/eagle-node/config, readOnly: true}
            - {name: state, mountPath: /run/eagle-node}
            {{- if .Values.hostLabels }}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            {{- end }}
            {{- if .Values.hostCertificates }}
            - {name: etc, mountPath: /host/etc, readOnly: true}
            {{- end }}
        {{- if ne .Values.mirror.action "none" }}
        # The configuration persists when the pod stops. Pulls then go to the registries.
        - name: mirror
          image: {{ include "eagle-node.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # A file that it replaces keeps its owner, group and mode.
            capabilities: {drop: [ALL], add: [CHOWN, FOWNER]}
          args: {{ include "eagle-node.mirror" (dict "action" .Values.mirror.action "root" .) }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            # The runtime's settings name other files, such as those in /etc/docker/certs.d.
            - {name: etc, mountPath: /host/etc, readOnly: true}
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
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # The runtime pulls from 127.0.0.1:32, which no user can take while this pod is gone.
            capabilities: {drop: [ALL], add: [NET_BIND_SERVICE]}
          args: [run]
          env:
            # Commands in the pod, such as doctor, read it too.
            - name: EAGLE_NODE_CONFIG
              value: /run/eagle-node/config.toml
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
              value: "[::]:14305"
            {{- end }}
            {{- if .Values.models.enabled }}
            - name: EAGLE_NODE_MODELS_LISTEN
              valueFrom:
                fieldRef:
                  fieldPath: status.hostIP
            {{- end }}
            {{- if .Values.hostCertificates }}
            - name: SSL_CERT_FILE
              value: /run/eagle-node/ca.pem
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: peer, containerPort: {{ $peerPort }}, hostPort: {{ $peerPort }}, protocol: TCP}
            - {name: peer-udp, containerPort: {{ $peerPort }}, hostPort: {{ $peerPort }}, protocol: UDP}
            {{- if eq (toString .Values.config.transport) "bittorrent" }}
            - {name: metainfo, containerPort: 14306, hostPort: 14306, protocol: TCP}
            - {name: torrent, containerPort: 14307, hostPort: 14307, protocol: TCP}
            {{- end }}
            {{- if .Values.metrics.enabled }}
            - {name: metrics, containerPort: 14305, hostPort: 14305, protocol: TCP}
            {{- end }}
            {{- if .Values.models.enabled }}
            - {name: models, containerPort: 14308, hostPort: 14308, protocol: TCP}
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
          volumeMounts:
            - {name: data, mountPath: /var/lib/eagle-node}
            - {name: state, mountPath: /run/eagle-node, readOnly: true}
            - {name: secret, mountPath: /etc/eagle-node/secret, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.hostDNS }}
            - {name: resolver, mountPath: /etc/resolv.conf, readOnly: true}
            {{- end }}
            {{- if or $pullSecrets $tokenSecrets }}
            - {name: logins, mountPath: /etc/eagle-node/logins, readOnly: true}
            {{- end }}
            {{- if .Values.containerdStore.enabled }}
            - {name: content, mountPath: /host/containerd/io.containerd.content.v1.content, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- if or $checks $followsLabels .Values.podConditions }}
        # It has the token and the runtime's socket, and listens on no port.
        - name: agent
          {{- include "eagle-node.container" . | nindent 10 }}
          args:
            - kubernetes
            - agent
            - --state-dir=/run/eagle-node
            {{- if $followsLabels }}
            - --host=$(HOST_NAME)
            {{- end }}
            {{- if .Values.podConditions }}
            - --pod=$(POD_NAME)
            {{- end }}
            {{- if $checks }}
            - --socket=/host/run/{{ base $socket }}
            - --runtime={{ .Values.mirror.runtime }}
            {{- include "eagle-node.registries" . | indent 12 }}
            {{- end }}
          env:
            - {name: HOST_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          resources:
            {{- toYaml .Values.helpers.resources | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /run/eagle-node}
            # For the socket of the control API
            - {name: data, mountPath: /var/lib/eagle-node, readOnly: true}
            {{- if or $followsLabels .Values.podConditions }}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            {{- end }}
            {{- if $checks }}
            # The directory, because the runtime makes a new socket at each start.
            - {name: socket, mountPath: /host/run, readOnly: true, mountPropagation: HostToContainer}
            {{- end }}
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
        - name: state
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
        {{- if or .Values.hostLabels .Values.podConditions }}
        - name: token
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
              - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
        {{- end }}
        {{- if or .Values.hostCertificates (ne .Values.mirror.action "none") }}
        - name: etc
          hostPath: {path: /etc, type: Directory}
        {{- end }}
        {{- if .Values.hostDNS }}
        - name: resolver
          hostPath: {path: /etc/resolv.conf, type: File}
        {{- end }}
        {{- if $checks }}
        - name: socket
          hostPath: {path: {{ dir $socket }}, type: DirectoryOrCreate}
        {{- end }}
        {{- if .Values.containerdStore.enabled }}
        - name: content
          hostPath: {path: {{ .Values.containerdStore.path }}/io.containerd.content.v1.content, type: Directory}
        {{- end }}
        {{- if or $pullSecrets $tokenSecrets }}
        # Optional: a missing Secret must not keep the node from starting.
        - name: logins
          projected:
            defaultMode: 0400
            sources:
              {{- range uniq $pullSecrets }}
              - secret: {name: {{ quote . }}, optional: true, items: [{key: .dockerconfigjson, path: {{ . }}.json}]}
              {{- end }}
              {{- range uniq $tokenSecrets }}
              - secret: {name: {{ quote . }}, optional: true, items: [{key: token, path: {{ . }}.token}]}
              {{- end }}
        {{- end }}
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

# `make chart` makes this file of the Helm chart 90676bdfcaa67f1af21b94c8952f1e9da24ae6deee1cf6c137e5a31ec81d3083.
---
# The node does not use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: eagle-node
  namespace: eagle-node
  labels:
    app.kubernetes.io/name: eagle-node
    app.kubernetes.io/instance: eagle-node
automountServiceAccountToken: false
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: eagle-node
  namespace: eagle-node
  labels:
    app.kubernetes.io/name: eagle-node
    app.kubernetes.io/instance: eagle-node
data:
  config.toml: |
    cache-reserve = "5GiB"
    cache-size = "50GiB"
    cluster-key-file = "/etc/eagle-node/secret/cluster.key"
    join = ["dns:eagle-node.eagle-node.svc.cluster.local"]
    log-format = "json"
    role = "auto"
---
# The nodes look each other up by this name.
apiVersion: v1
kind: Service
metadata:
  name: eagle-node
  namespace: eagle-node
  labels:
    app.kubernetes.io/name: eagle-node
    app.kubernetes.io/instance: eagle-node
spec:
  clusterIP: None
  # Nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: eagle-node
    app.kubernetes.io/instance: eagle-node
  ports:
    - name: peer
      port: 14301
      protocol: TCP
    # The port name defines the SRV record that nodes query first.
    - name: eagle-node
      port: 14301
      protocol: UDP
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: eagle-node
  namespace: eagle-node
  labels:
    app.kubernetes.io/name: eagle-node
    app.kubernetes.io/instance: eagle-node
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: eagle-node
      app.kubernetes.io/instance: eagle-node
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 10%
    type: RollingUpdate
  template:
    metadata:
      labels:
        app.kubernetes.io/name: eagle-node
        app.kubernetes.io/instance: eagle-node
      annotations:
        # Pods restart when their configuration changes.
        checksum/config: ea83d3e29f1202dc5292f19be050da32520f307113b2b01b6bcd1d33ebd83b57
    spec:
      serviceAccountName: eagle-node
      automountServiceAccountToken: false
      # The node would read service link variables as options.
      enableServiceLinks: false
      # containerd reaches the node of its host at 127.0.0.1, and hosts reach each other directly.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 30
      tolerations:
        - operator: Exists
      nodeSelector:
        kubernetes.io/os: linux
      securityContext:
        # The host's files belong to root. All capabilities are dropped.
        runAsUser: 0
        runAsGroup: 0
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # The configuration persists when the pod stops. Pulls then go to the registries.
        - name: mirror
          image: registry.example/eagle-node:0.1.0
          imagePullPolicy: IfNotPresent
          args: ["mirror","install","--root","/host","--runtime","containerd"]
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 100m
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: runtime, mountPath: /host/etc/containerd}
            - {name: copies, mountPath: /host/etc/eagle-node}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: eagle-node
          image: registry.example/eagle-node:0.1.0
          imagePullPolicy: IfNotPresent
          args: [run, --config, /etc/eagle-node/config/config.toml]
          env:
            - name: EAGLE_NODE_ADVERTISE
              valueFrom:
                fieldRef:
                  fieldPath: status.hostIP
            # Pods have this label from Kubernetes 1.35 on; before, the variable is empty.
            - name: EAGLE_NODE_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
          ports:
            - {name: peer, containerPort: 14301, hostPort: 14301, protocol: TCP}
            - {name: peer-udp, containerPort: 14301, hostPort: 14301, protocol: UDP}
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
            limits:
              memory: 1Gi
            requests:
              cpu: 100m
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/eagle-node}
            - {name: config, mountPath: /etc/eagle-node/config, readOnly: true}
            - {name: secret, mountPath: /etc/eagle-node/secret, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: data
          hostPath: {path: /var/lib/eagle-node, type: DirectoryOrCreate}
        - name: config
          configMap: {name: eagle-node}
        - name: secret
          secret: {secretName: eagle-node, defaultMode: 0400}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
        - name: runtime
          hostPath: {path: /etc/containerd, type: DirectoryOrCreate}
        # Copies of the changed files, and of the CAs of registries
        - name: copies
          hostPath: {path: /etc/eagle-node, type: DirectoryOrCreate}

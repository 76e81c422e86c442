# `make chart` makes this file of the Helm chart bc80b5d776c52bf2b2e0203554a755ea748dd8a9030598e69aead5f226059f06.
---
# Only the containers prepare and agent get its token. The node does not use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: eagle-node
  namespace: "eagle-node"
  labels:
    app.kubernetes.io/name: eagle-node
    app.kubernetes.io/instance: eagle-node
automountServiceAccountToken: false
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: eagle-node
  namespace: "eagle-node"
  labels:
    app.kubernetes.io/name: eagle-node
    app.kubernetes.io/instance: eagle-node
data:
  config.toml: |
    cache-reserve = "25%"
    cache-size = "50GiB"
    cluster-key-file = "/etc/eagle-node/secret/cluster.key"
    join = ["dns:eagle-node.eagle-node.svc.cluster.local"]
    log-format = "json"
    mirror-check-file = "/run/eagle-node/mirror-check.json"
    page-cache-ttl = 60
    role = "auto"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: eagle-node:eagle-node
rules:
  - {"apiGroups":[""],"resources":["nodes"],"verbs":["get"]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: eagle-node:eagle-node
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "eagle-node:eagle-node"}
subjects:
  - {kind: ServiceAccount, name: eagle-node, namespace: "eagle-node"}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: eagle-node
  namespace: "eagle-node"
rules:
  - {"apiGroups":[""],"resources":["pods/status"],"verbs":["get","patch"]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: eagle-node
  namespace: "eagle-node"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: "eagle-node"}
subjects:
  - {kind: ServiceAccount, name: eagle-node, namespace: "eagle-node"}
---
# The nodes look each other up by this name.
apiVersion: v1
kind: Service
metadata:
  name: eagle-node
  namespace: "eagle-node"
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
  namespace: "eagle-node"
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
        kubectl.kubernetes.io/default-container: eagle-node
        # Pods restart when their configuration changes.
        checksum/config: 26be1217babb9849aa4409b7cec03bacd8230e5a21b1672342bcff3887dcb975
    spec:
      serviceAccountName: eagle-node
      automountServiceAccountToken: false
      # containerd reaches the node of its host at 127.0.0.1, and hosts reach each other directly.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      terminationGracePeriodSeconds: 30
      # The program would read the variables of service links as options.
      enableServiceLinks: false
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      nodeSelector:
        kubernetes.io/os: linux
      securityContext:
        # The host's files belong to root.
        runAsUser: 0
        runAsGroup: 0
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Completes the configuration with what only this host knows.
        - name: prepare
          image: registry.example/eagle-node:0.3.0
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args:
            - kubernetes
            - prepare
            - --config=/etc/eagle-node/config/config.toml
            - --state-dir=/run/eagle-node
            - --host=$(HOST_NAME)
            - --root=/host
            - --cluster-dns
          env:
            - {name: HOST_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 100m
              memory: 128Mi
          volumeMounts:
            - {name: config, mountPath: /etc/eagle-node/config, readOnly: true}
            - {name: state, mountPath: /run/eagle-node}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            - {name: etc, mountPath: /host/etc, readOnly: true}
        # The configuration persists when the pod stops. Pulls then go to the registries.
        - name: mirror
          image: registry.example/eagle-node:0.3.0
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # A file that it replaces keeps its owner, group and mode.
            capabilities: {drop: [ALL], add: [CHOWN, FOWNER]}
          args: ["mirror","install","--root","/host","--runtime","containerd"]
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 100m
              memory: 128Mi
          volumeMounts:
            # The runtime's settings name other files, such as those in /etc/docker/certs.d.
            - {name: etc, mountPath: /host/etc, readOnly: true}
            - {name: runtime, mountPath: /host/etc/containerd}
            - {name: copies, mountPath: /host/etc/eagle-node}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: eagle-node
          image: registry.example/eagle-node:0.3.0
          imagePullPolicy: IfNotPresent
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
            # Pods have this label from Kubernetes 1.35 on; before, the variable is empty.
            - name: EAGLE_NODE_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - name: SSL_CERT_FILE
              value: /run/eagle-node/ca.pem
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
          volumeMounts:
            - {name: data, mountPath: /var/lib/eagle-node}
            - {name: state, mountPath: /run/eagle-node, readOnly: true}
            - {name: secret, mountPath: /etc/eagle-node/secret, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: resolver, mountPath: /etc/resolv.conf, readOnly: true}
        # It has the token and the runtime's socket, and listens on no port.
        - name: agent
          image: registry.example/eagle-node:0.3.0
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args:
            - kubernetes
            - agent
            - --state-dir=/run/eagle-node
            - --pod=$(POD_NAME)
            - --socket=/host/run/containerd.sock
            - --runtime=containerd            
          env:
            - {name: HOST_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          resources:
            limits:
              memory: 256Mi
            requests:
              cpu: 10m
              memory: 32Mi
          volumeMounts:
            - {name: state, mountPath: /run/eagle-node}
            # For the socket of the control API
            - {name: data, mountPath: /var/lib/eagle-node, readOnly: true}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            # The directory, because the runtime makes a new socket at each start.
            - {name: socket, mountPath: /host/run, readOnly: true, mountPropagation: HostToContainer}
      volumes:
        - name: data
          hostPath: {path: /var/lib/eagle-node, type: DirectoryOrCreate}
        - name: config
          configMap: {name: eagle-node}
        - name: secret
          secret: {secretName: eagle-node, defaultMode: 0400}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
        - name: state
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
        - name: token
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
              - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
        - name: etc
          hostPath: {path: /etc, type: Directory}
        - name: resolver
          hostPath: {path: /etc/resolv.conf, type: File}
        - name: socket
          hostPath: {path: /run/containerd, type: DirectoryOrCreate}
        - name: runtime
          hostPath: {path: /etc/containerd, type: DirectoryOrCreate}
        # Copies of the changed files, and of the CAs of registries
        - name: copies
          hostPath: {path: /etc/eagle-node, type: DirectoryOrCreate}

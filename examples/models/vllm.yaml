# Eight replicas of vLLM, whose weights leave the hub once. The chart needs values.yaml of this directory.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm
spec:
  replicas: 8
  selector:
    matchLabels: {app: vllm}
  template:
    metadata:
      labels: {app: vllm}
    spec:
      containers:
        - name: vllm
          image: vllm/vllm-openai:latest
          args: [Qwen/Qwen3-8B]
          env:
            - name: HOST_IP
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            - name: HF_ENDPOINT
              value: http://$(HOST_IP):14308/hf
            - name: HF_TOKEN # only for a gated model
              valueFrom: {secretKeyRef: {name: hub-token, key: token, optional: true}}
          ports:
            - {name: http, containerPort: 8000}
          readinessProbe:
            httpGet: {path: /health, port: http}
          resources:
            limits: {nvidia.com/gpu: 1}
          volumeMounts:
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: shm
          emptyDir: {medium: Memory}

apiVersion: v1
kind: Service
metadata:
  name: trimq-namesrv
spec:
  clusterIP: None
  # Brokers register with every name server, by its pod name. Clients may use any of them.
  publishNotReadyAddresses: true
  selector: {app: trimq-namesrv}
  ports:
    - {name: clients, port: 9876}
    - {name: websocket, port: 9880}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: trimq-namesrv
spec:
  serviceName: trimq-namesrv
  replicas: 2
  podManagementPolicy: Parallel
  # Pods that are already down count only with the feature gate MaxUnavailableStatefulSet. Without it, see on-delete/.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1}
  selector:
    matchLabels: {app: trimq-namesrv}
  template:
    metadata:
      labels: {app: trimq-namesrv}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 10001}
      containers:
        - name: namesrv
          image: trimq
          command: [trimq-namesrv, -p, "9876"]
          ports: [{containerPort: 9876}, {containerPort: 9880}]
          readinessProbe:
            tcpSocket: {port: 9876}
          livenessProbe:
            tcpSocket: {port: 9876}
            failureThreshold: 6
          resources:
            requests: {cpu: 100m, memory: 128Mi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: trimq-namesrv
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: trimq-namesrv}

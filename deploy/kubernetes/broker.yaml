apiVersion: v1
kind: Service
metadata:
  name: trimq
spec:
  clusterIP: None
  # Replicas have to find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector: {app: trimq}
  ports:
    - {name: clients, port: 10911}
    - {name: vip, port: 10909}
    - {name: replicas, port: 40911}
    - {name: health, port: 10919}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: trimq
spec:
  serviceName: trimq
  replicas: 3
  # A new replica group forms only when all three are up, so the pods must start in parallel.
  podManagementPolicy: Parallel
  # Pods that are already down count only with the feature gate MaxUnavailableStatefulSet. Without it, see on-delete/.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1}
  selector:
    matchLabels: {app: trimq}
  template:
    metadata:
      labels: {app: trimq}
    spec:
      # Time to transfer leadership and flush.
      terminationGracePeriodSeconds: 60
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: trimq}
      containers:
        - name: broker
          image: trimq
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          command: [trimq-broker, -c, /etc/trimq/$(POD_NAME).conf]
          ports: [{containerPort: 10911}, {containerPort: 10909}, {containerPort: 40911}, {containerPort: 10919}]
          # A long recovery is not a failure, so restart only a process that does not respond at all.
          startupProbe:
            httpGet: {path: /livez, port: 10919}
            periodSeconds: 5
            failureThreshold: 360
          livenessProbe:
            httpGet: {path: /livez, port: 10919}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: 10919}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: "1", memory: 1Gi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/trimq}
            - {name: conf, mountPath: /etc/trimq}
      volumes:
        - name: conf
          configMap: {name: trimq}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: trimq
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: trimq}

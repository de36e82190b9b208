# Replace "shop" with your service, and the image with one that contains it.
# In another namespace than the brokers', copy their ConfigMaps trimq-client and trimq-ca there.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-worker
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxUnavailable: 0}
  selector:
    matchLabels: {app: shop-worker}
  template:
    metadata:
      labels: {app: shop-worker}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "8976"}
    spec:
      # Longer than --shutdown-timeout, so that finished jobs are acknowledged.
      terminationGracePeriodSeconds: 75
      securityContext: {runAsNonRoot: true, runAsUser: 10001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: worker
          image: shop
          command: [trimq, run, "shop:app", --http, "0.0.0.0:8976", --shutdown-timeout, "60", --max-memory, "400"]
          envFrom:
            - configMapRef: {name: trimq-client}  # NAMESRV_ADDR, and with TLS also TRIMQ_CA
            - secretRef: {name: shop-trimq, optional: true}  # TRIMQ_USER and TRIMQ_SECRET
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          ports: [{name: http, containerPort: 8976}]
          startupProbe:  # five minutes for imports and resources
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            failureThreshold: 150
          readinessProbe:
            httpGet: {path: /readyz, port: http}
          livenessProbe:
            httpGet: {path: /livez, port: http}
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 900Mi}  # a process at its limit runs beside its successor
          volumeMounts:
            - {name: ca, mountPath: /etc/trimq}
      volumes:
        - name: ca
          configMap: {name: trimq-ca, optional: true}

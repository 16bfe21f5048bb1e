# Two replicas of raytx: see docs/how-to/kubernetes.md
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {app: orders}
  template:
    metadata:
      labels: {app: orders}
    spec:
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: orders}
      containers:
        - name: raytx
          image: example.com/orders:1
          command: [raytx, up, --foreground, --app, "shop:app", --listen, "$(POD_IP):7400"]
          envFrom: [{secretRef: {name: orders}}]
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports: [{containerPort: 7400}]
          readinessProbe:
            httpGet: {path: /ready, port: 7400}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /live, port: 7400}
            timeoutSeconds: 5
            failureThreshold: 12
          resources:
            requests: {cpu: "2", memory: 2Gi}

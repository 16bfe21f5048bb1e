# Two instances of raytx: see docs/how-to/standby.md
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
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001}
      # Any constraint turns off the default spreading by host, so that is repeated here.
      # matchLabelKeys keeps the old pods from counting during a rollout.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: orders}
          matchLabelKeys: [pod-template-hash]
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: orders}
          matchLabelKeys: [pod-template-hash]
      containers:
        - name: raytx
          image: example.com/orders:1
          command: [raytx, up, --in-process, --no-inherit, --app, "shop:app", --listen, "$(POD_IP):7400"]
          # The secret has RAYTX_DATA and RAYTX_METRICS_TOKEN.
          envFrom: [{secretRef: {name: orders}}]
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: XDG_STATE_HOME, value: /state}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false}
          volumeMounts:
            - {name: state, mountPath: /state}
            - {name: tmp, mountPath: /tmp}
          ports: [{containerPort: 7400}]
          startupProbe:
            httpGet: {path: /live, port: 7400}
            periodSeconds: 2
            failureThreshold: 150
          readinessProbe:
            httpGet: {path: /ready, port: 7400}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /live, port: 7400}
            timeoutSeconds: 5
            failureThreshold: 12
          resources:
            requests: {cpu: "1", memory: 1Gi}
      volumes:
        - {name: state, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: orders
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: orders}

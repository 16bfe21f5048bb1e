# raytx on KubeRay: see docs/how-to/kubernetes.md
apiVersion: v1
kind: Secret
metadata:
  name: orders
stringData:
  RAYTX_DATA: postgresql://shop:change-me@postgres/orders
  RAY_AUTH_MODE: token
  RAY_AUTH_TOKEN: change-me  # openssl rand -hex 32
  RAY_raylet_liveness_self_check_interval_ms: "2000"  # every node notices a new head within 2 s
---
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: orders
spec:
  rayVersion: "2.61.0"
  # gcsFaultToleranceOptions: {redisAddress: "redis:6379"}
  headGroupSpec:
    rayStartParams: {num-cpus: "0"}
    template:
      spec:
        containers:
          - name: ray-head
            image: example.com/orders:1
            envFrom: [{secretRef: {name: orders}}]
            env:
              - {name: RAY_health_check_period_ms, value: "1000"}
              - {name: RAY_health_check_timeout_ms, value: "2000"}
              - {name: RAY_health_check_failure_threshold, value: "3"}
            resources:
              limits: {cpu: "1", memory: 4Gi}
  workerGroupSpecs:
    - groupName: raytx
      replicas: 3
      minReplicas: 3
      maxReplicas: 3
      rayStartParams:
        resources: '"{\"raytx\": 1}"'
      template:
        spec:
          topologySpreadConstraints:
            - maxSkew: 1
              topologyKey: topology.kubernetes.io/zone
              whenUnsatisfiable: ScheduleAnyway
              labelSelector:
                matchLabels: {ray.io/cluster: orders, ray.io/group: raytx}
          containers:
            - name: ray-worker
              image: example.com/orders:1
              envFrom: [{secretRef: {name: orders}}]
              # KubeRay copies env, but not envFrom, to the init container that waits for the head
              env:
                - name: RAY_AUTH_MODE
                  valueFrom: {secretKeyRef: {name: orders, key: RAY_AUTH_MODE}}
                - name: RAY_AUTH_TOKEN
                  valueFrom: {secretKeyRef: {name: orders, key: RAY_AUTH_TOKEN}}
              resources:
                limits: {cpu: "2", memory: 4Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders-supervisor
spec:
  replicas: 2
  selector:
    matchLabels: {app: orders-supervisor}
  template:
    metadata:
      labels: {app: orders-supervisor}
    spec:
      containers:
        - name: supervisor
          image: example.com/orders:1
          envFrom: [{secretRef: {name: orders}}]
          env:
            - {name: HEAD, value: "orders-head-svc:6379"}
          command: [bash, -c]
          # The container ends, and starts again, when either program ends
          args:
            - |
              trap 'kill `jobs -p`; wait' TERM
              ray start --block --address $HEAD --num-cpus 0 --object-store-memory 100000000 &
              raytx up --foreground --address $HEAD --app raytx.actors.shop:app \
                --set store_resource=raytx --set shard_resource=raytx &
              wait -n
          resources:
            limits: {cpu: "1", memory: 2Gi}

# A RayJob for KubeRay 1.5.1 or later. It starts a cluster, runs the recipe, and removes the cluster.
# See docs/guides/cluster.md.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: nextscale
spec:
  # The driver runs in the cluster, so that you can close your terminal.
  entrypoint: nextscale pack /recipe/recipe.yaml --ray auto
  backoffLimit: 2                     # a new cluster continues where the last one was
  shutdownAfterJobFinishes: true
  ttlSecondsAfterFinished: 3600       # time to read the logs
  # The Pod Security Standard `restricted` would refuse KubeRay's default for this pod.
  submitterPodTemplate:
    spec:
      restartPolicy: Never
      containers:
        - name: ray-job-submitter
          image: nextscale:0.5.0
          securityContext: &restricted
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources: {requests: {cpu: 500m, memory: 200Mi}, limits: {cpu: "1", memory: 1Gi}}
  rayClusterSpec:
    rayVersion: "2.61.0"
    authOptions: {mode: token}        # sets RAY_AUTH_MODE and RAY_AUTH_TOKEN in the pods
    enableInTreeAutoscaling: true
    autoscalerOptions: {idleTimeoutSeconds: 300, securityContext: *restricted}
    headGroupSpec:
      rayStartParams: {num-cpus: "0"}  # only for the driver, which needs memory
      template:
        spec:
          securityContext: {fsGroup: 1000}
          containers:
            - name: ray-head
              image: nextscale:0.5.0
              securityContext: *restricted
              envFrom: [{secretRef: {name: nextscale-s3}}]
              resources: {requests: {cpu: "4", memory: 16Gi}, limits: {memory: 16Gi}}
              volumeMounts: [{name: recipe, mountPath: /recipe}, {name: scratch, mountPath: /tmp}]
          volumes:
            - {name: recipe, configMap: {name: nextscale-recipe}}
            - name: scratch           # Ray and DuckDB spill here. It is deleted with its pod.
              ephemeral:
                volumeClaimTemplate:
                  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 200Gi}}}
    workerGroupSpecs:
      - groupName: cpu
        replicas: 1
        minReplicas: 1
        maxReplicas: 16
        rayStartParams: {}
        template:
          spec:
            securityContext: {fsGroup: 1000}
            volumes:
              - name: scratch
                ephemeral:
                  volumeClaimTemplate:
                    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Gi}}}
            containers:
              - name: ray-worker
                image: nextscale:0.5.0
                securityContext: *restricted
                envFrom: [{secretRef: {name: nextscale-s3}}]
                resources: {requests: {cpu: "32", memory: 128Gi}, limits: {memory: 128Gi}}
                volumeMounts: [{name: scratch, mountPath: /tmp}]

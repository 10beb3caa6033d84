- op: add
  path: /spec/rayClusterSpec/workerGroupSpecs/-
  value:
    groupName: gpu
    replicas: 0                       # nodes are added when a phase needs them
    minReplicas: 0
    maxReplicas: 8
    # Without CPUs for Ray, only models start these nodes. Their workers use the cores anyway.
    rayStartParams: {num-cpus: "0"}
    template:
      spec:
        # The other pods lack this toleration, so that they cannot keep an idle GPU node running.
        tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
        securityContext: {fsGroup: 1000}
        containers:
          - name: ray-worker
            image: nextscale:0.5.0
            securityContext:
              runAsNonRoot: true
              allowPrivilegeEscalation: false
              capabilities: {drop: [ALL]}
              seccompProfile: {type: RuntimeDefault}
            envFrom: [{secretRef: {name: nextscale-s3}}]
            resources:
              requests: {cpu: "32", memory: 256Gi}
              limits: {memory: 256Gi, nvidia.com/gpu: "8"}
            volumeMounts:
              - {name: weights, mountPath: /weights, readOnly: true}
              - {name: scratch, mountPath: /tmp}
        volumes:
          - {name: weights, persistentVolumeClaim: {claimName: nextscale-weights, readOnly: true}}
          - name: scratch
            ephemeral:
              volumeClaimTemplate:
                spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Gi}}}
# The driver compares the weights with those of earlier runs.
- op: add
  path: /spec/rayClusterSpec/headGroupSpec/template/spec/volumes/-
  value: &volume
    {name: weights, persistentVolumeClaim: {claimName: nextscale-weights, readOnly: true}}
- op: add
  path: /spec/rayClusterSpec/headGroupSpec/template/spec/containers/0/volumeMounts/-
  value: &mount {name: weights, mountPath: /weights, readOnly: true}
# CPU workers read the models' image processors.
- {op: add, path: /spec/rayClusterSpec/workerGroupSpecs/0/template/spec/volumes/-, value: *volume}
- op: add
  path: /spec/rayClusterSpec/workerGroupSpecs/0/template/spec/containers/0/volumeMounts/-
  value: *mount

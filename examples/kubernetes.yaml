# Trains llama500m on eight pods with a GPU each. Replace IMAGE and CLAIM, a volume that all pods share.
# First make their secret: kubectl create secret generic llama --from-literal=secret="$(head -c 32 /dev/urandom | base64)"
# Kubernetes can wait up to six minutes before it restarts a pod, which is why --start-timeout is raised.
apiVersion: v1
kind: Service
metadata: {name: workers}
spec: {clusterIP: None, publishNotReadyAddresses: true, selector: {job-name: llama}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: llama}
spec:
  completionMode: Indexed   # sets JOB_COMPLETION_INDEX
  completions: 8
  parallelism: 8
  backoffLimit: 80          # the loss of one pod ends all, which counts as 8 failures; the default is 6
  podFailurePolicy:         # for errors that a restart does not fix
    rules: [{action: FailJob, onExitCodes: {operator: In, values: [1, 2]}}]
  template:
    spec:
      subdomain: workers    # gives the pods names: llama-0.workers
      restartPolicy: Never
      volumes: [{name: shared, persistentVolumeClaim: {claimName: CLAIM}}]
      containers:
      - name: worker
        image: IMAGE        # with scape-gasloc installed
        workingDir: /app
        command: [sh, -c]
        args:               # a new pod runs the same command, and must resume the run
        - |
          set -- --config llama500m
          if ls -d runs/*/checkpoints/[0-9]* > /dev/null 2>&1; then set -- --resume; fi
          exec scape-gasloc train --mesh.platform gpu --start-timeout 900 "$@"
        volumeMounts:
        - {name: shared, subPath: data, mountPath: /app/data}
        - {name: shared, subPath: runs, mountPath: /app/runs}
        env:
        - {name: JAX_COORDINATOR_ADDRESS, value: "llama-0.workers:12345"}
        - {name: JAX_NUM_PROCESSES, value: "8"}
        - {name: SCAPE_SECRET, valueFrom: {secretKeyRef: {name: llama, key: secret}}}
        resources: {limits: {nvidia.com/gpu: 1}}

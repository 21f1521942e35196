apiVersion: batch/v1
kind: Job
metadata:
  name: opening
  annotations:
    helm.sh/hook: post-install
spec:
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: main
          image: {{ .Values.image }}
          command: [echo, "open"]
---
apiVersion: v1
kind: Pod
metadata:
  name: visit
  annotations:
    helm.sh/hook: test
spec:
  restartPolicy: Never
  containers:
    - name: main
      image: {{ .Values.image }}
      command: [echo, "seen by {{ .Release.Name }}"]

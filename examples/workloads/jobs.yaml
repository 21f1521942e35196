apiVersion: batch/v1
kind: Job
metadata:
  name: sum
spec:
  completions: 2
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: sum
          image: busybox:1.37
          command: [expr, "40", "+", "2"]
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: clock
spec:
  schedule: "* * * * *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers:
            - name: clock
              image: busybox:1.37
              command: [date]

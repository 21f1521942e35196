apiVersion: apps/v1
kind: Deployment
metadata:
  name: hello
spec:
  replicas: 2
  selector:
    matchLabels:
      app: hello
  strategy:
    rollingUpdate:
      # An old pod stops only after its replacement is ready.
      maxUnavailable: 0
  template:
    metadata:
      labels:
        app: hello
    spec:
      terminationGracePeriodSeconds: 6
      containers:
        - name: hello
          image: hello:1
          # `coracle build` puts the image on the node, so no registry is asked.
          imagePullPolicy: Never
          ports:
            - name: http
              containerPort: 8080
          # Keeps requests away from a new pod until it can serve them.
          readinessProbe:
            httpGet:
              path: /
              port: http
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle:
            # Keeps serving until the Ingress has stopped sending requests here.
            preStop:
              sleep:
                seconds: 3
---
apiVersion: v1
kind: Service
metadata:
  name: hello
spec:
  selector:
    app: hello
  ports:
    - port: 80
      targetPort: http

# A patch for the Deployment. Any change to the template starts a rolling update.
spec:
  template:
    spec:
      initContainers:
        - name: page
          env:
            - {name: VERSION, value: "2"}

name: Coracle
description: Starts a Kubernetes cluster on the runner, and explains what is wrong in it if the job fails.
inputs:
  name:
    description: The name of the cluster. Its kubeconfig context is coracle-NAME.
    default: ci
  kubernetes-version:
    description: The cluster's Kubernetes version, such as 1.35. The default is Coracle's.
  args:
    description: More arguments of `coracle up`, one on each line.
  release-url:
    description: The directory with a release's files. The default is the release of the tag by which the action is used.
  job-status:
    description: Do not set it. It tells the action's last step whether the job has failed.
    default: ${{ job.status }}
runs:
  using: node24
  main: packaging/action/start.mjs
  post: packaging/action/finish.mjs

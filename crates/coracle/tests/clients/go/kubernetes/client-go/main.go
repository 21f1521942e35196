// Client-go runs exec, attach and port-forward with client-go, on a pod that tests/host/pods/clients.rs has started.
//
// Usage: client-go KUBECONFIG NAMESPACE POD spdy|websocket
package main

import (
	"net/url"
	"os"
	"time"

	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"

	"coracle.test/clients/kubernetes/internal/check"
)

// pod is the target of the streams, and the protocol to reach it with.
type pod struct {
	config    *rest.Config
	namespace string
	name      string
	websocket bool
}

func main() {
	time.AfterFunc(3*time.Minute, func() { panic("a stream hangs") })
	target := pod{
		config:    check.Must(clientcmd.BuildConfigFromFlags("", os.Args[1])),
		namespace: os.Args[2],
		name:      os.Args[3],
		websocket: os.Args[4] == "websocket",
	}

	execPassesStreamsAndExitCode(target)
	execReportsFailures(target)
	execResizesTerminal(target)
	execRunsWhenOnlyURLAsksForTerminal(target)
	attachRelaysInputAndOutput(target)
	attachSucceedsWithoutOutput(target)
	forwardsConnections(target)
	forwardReportsClosedPort(target)
}

func (p pod) url(subresource string) *url.URL {
	return check.Must(url.Parse(p.config.Host+"/api/v1")).JoinPath("namespaces", p.namespace, "pods", p.name, subresource)
}

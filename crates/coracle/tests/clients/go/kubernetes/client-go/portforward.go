// The scenarios for port-forward.

package main

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"sync"

	"k8s.io/client-go/tools/portforward"
	"k8s.io/client-go/transport/spdy"

	"coracle.test/clients/kubernetes/internal/check"
)

// forward returns a local URL for a port of the pod, and a channel with the result of the forwarding.
func (p pod) forward(port string, stop <-chan struct{}) (string, <-chan error) {
	transport, upgrader, err := spdy.RoundTripperFor(p.config)
	check.OK(err)
	dialer := spdy.NewDialer(upgrader, &http.Client{Transport: transport}, http.MethodPost, p.url("portforward"))
	if p.websocket {
		dialer = check.Must(portforward.NewSPDYOverWebsocketDialer(p.url("portforward"), p.config))
	}

	ready := make(chan struct{})
	ended := make(chan error, 1)
	addresses := []string{"127.0.0.1"}
	forwarder := check.Must(portforward.NewOnAddresses(dialer, addresses, []string{":" + port}, stop, ready, io.Discard, os.Stderr))
	go func() { ended <- forwarder.ForwardPorts() }()

	select {
	case <-ready:
		return fmt.Sprintf("http://127.0.0.1:%d", check.Must(forwarder.GetPorts())[0].Local), ended
	case err := <-ended:
		panic(err)
	}
}

func forwardsConnections(p pod) {
	stop := make(chan struct{})
	location, ended := p.forward("8080", stop)

	var requests sync.WaitGroup
	for range 4 {
		requests.Go(func() {
			response := check.Must(http.Get(location + "/hostname"))
			defer response.Body.Close()
			check.Equal("the forwarded response", string(check.Must(io.ReadAll(response.Body))), p.name+"\n")
		})
	}
	requests.Wait()

	close(stop)
	check.OK(<-ended)
}

func forwardReportsClosedPort(p pod) {
	location, ended := p.forward("8081", nil)
	_, err := http.Get(location)
	check.Fails(err, location)

	// client-go disconnects when it reads a message on the error stream.
	check.Equal("the end of the forwarding", <-ended, portforward.ErrLostConnectionToPod)
}

// Operator is the load of scripts/bench/site. It runs as a pod of a StatefulSet, holds a Lease, watches pods and
// ten custom resources, and serves a webhook that annotates new pods.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"

	"github.com/go-logr/logr/funcr"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/handler"
	"sigs.k8s.io/controller-runtime/pkg/reconcile"
	"sigs.k8s.io/controller-runtime/pkg/webhook"
	"sigs.k8s.io/controller-runtime/pkg/webhook/admission"
)

const kindsPerOperator = 10

func main() {
	kinds := flag.Int("kinds", 0, "the number of custom resources, which the operators share")
	flag.Parse()
	ctrl.SetLogger(funcr.New(func(prefix, message string) { log.Println(prefix, message) }, funcr.Options{}))
	if err := run(os.Getenv("HOSTNAME"), *kinds); err != nil {
		log.Fatal(err)
	}
}

func run(name string, kinds int) error {
	var ordinal int
	if _, err := fmt.Sscanf(name, "operator-%d", &ordinal); err != nil {
		return fmt.Errorf("find the ordinal in the host name %q: %w", name, err)
	}

	manager, err := ctrl.NewManager(ctrl.GetConfigOrDie(), ctrl.Options{
		LeaderElection:   true,
		LeaderElectionID: name,
		WebhookServer:    webhook.NewServer(webhook.Options{Port: 443, CertDir: "/"}),
	})
	if err != nil {
		return err
	}
	manager.GetWebhookServer().Register("/", &admission.Webhook{Handler: admission.HandlerFunc(annotate)})

	controller := ctrl.NewControllerManagedBy(manager).For(&corev1.Pod{})
	for kind := ordinal * kindsPerOperator; kind < min(kinds, (ordinal+1)*kindsPerOperator); kind++ {
		resource := &unstructured.Unstructured{}
		resource.SetAPIVersion("bench.test/v1")
		resource.SetKind(fmt.Sprintf("Kind%d", kind))
		controller = controller.Watches(resource, &handler.EnqueueRequestForObject{})
	}

	// Only the watches matter to the cluster.
	ignore := func(context.Context, ctrl.Request) (ctrl.Result, error) { return ctrl.Result{}, nil }
	if err := controller.Complete(reconcile.Func(ignore)); err != nil {
		return err
	}
	return manager.Start(ctrl.SetupSignalHandler())
}

func annotate(context.Context, admission.Request) admission.Response {
	annotations := map[string]string{"admitted": "true"}
	return admission.Patched("", webhook.JSONPatchOp{Operation: "add", Path: "/metadata/annotations", Value: annotations})
}

// Envtest does what an operator's test suite does with controller-runtime, on the programs in KUBEBUILDER_ASSETS.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"time"

	"github.com/go-logr/logr"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/wait"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
	"sigs.k8s.io/controller-runtime/pkg/log"

	"coracle.test/clients/kubernetes/internal/check"
)

const timeout = 2 * time.Minute

func main() {
	measures := flag.Bool("measure", false, "only print the milliseconds of a start, and of a start and a stop")
	manifests := flag.String("manifests", "manifests.yaml", "the file with the CRD and the webhook configurations")
	dataDir := flag.String("data-dir", "", "a directory for etcd's data, which is kept")
	flag.Parse()
	log.SetLogger(logr.Discard())

	if *measures {
		measure()
	} else {
		runSuite(*manifests, *dataDir)
	}
}

func measure() {
	var environment envtest.Environment
	begin := time.Now()
	check.Must(environment.Start())
	started := time.Since(begin)

	check.OK(environment.Stop())
	fmt.Println(started.Milliseconds(), time.Since(begin).Milliseconds())
}

func runSuite(manifests, dataDir string) {
	environment := envtest.Environment{
		Scheme:                   newScheme(),
		CRDInstallOptions:        envtest.CRDInstallOptions{Paths: []string{manifests}, MaxTime: timeout},
		WebhookInstallOptions:    envtest.WebhookInstallOptions{Paths: []string{manifests}, MaxTime: timeout},
		ControlPlane:             envtest.ControlPlane{Etcd: &envtest.Etcd{DataDir: dataDir}},
		ControlPlaneStartTimeout: timeout,
		ControlPlaneStopTimeout:  timeout,
	}
	environment.ControlPlane.GetAPIServer().Err = os.Stderr
	defer func() { check.OK(environment.Stop()) }()
	config := check.Must(environment.Start())

	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	server := newWebhookServer(&environment)
	go func() { check.OK(server.Start(ctx)) }()
	check.OK(wait.PollUntilContextCancel(ctx, 20*time.Millisecond, true, func(context.Context) (bool, error) {
		return server.StartedChecker()(nil) == nil, nil
	}))

	api := check.Must(client.NewWithWatch(config, client.Options{Scheme: environment.Scheme}))
	admissionWebhooks(ctx, api)
	conversionWebhook(ctx, api)
	redirects(ctx, api)

	user := check.Must(environment.AddUser(envtest.User{Name: "tester", Groups: []string{"system:masters"}}, nil))
	_, _, err := check.Must(user.Kubectl()).Run("create", "configmap", "kept")
	check.OK(err)
}

func named(name string) metav1.ObjectMeta {
	return metav1.ObjectMeta{Namespace: "default", Name: name}
}

func admissionWebhooks(ctx context.Context, api client.Client) {
	timer := &Timer{ObjectMeta: named("admitted")}
	check.OK(api.Create(ctx, timer))
	check.Equal("the default", timer.Seconds, defaultSeconds)
	check.Fails(api.Create(ctx, &Timer{ObjectMeta: named("negative"), Seconds: -1}), "denied the request: -1 is negative")

	timer.Seconds = 1
	check.Fails(api.Update(ctx, timer), "cannot shrink from 60 to 1")
	check.Fails(api.Delete(ctx, timer), "admitted is still running")
}

func conversionWebhook(ctx context.Context, api client.WithWatch) {
	old := &OldTimer{ObjectMeta: named("converted"), Minutes: 2}
	check.OK(api.Create(ctx, old))
	var timer Timer
	check.OK(api.Get(ctx, client.ObjectKeyFromObject(old), &timer))
	check.Equal("the stored version", timer.Seconds, 120)

	// The admission webhooks name only v2, so the API server converts the object for them.
	check.Fails(api.Create(ctx, &OldTimer{ObjectMeta: named("negative"), Minutes: -1}), "-60 is negative")

	var list OldTimerList
	check.OK(api.List(ctx, &list))
	check.Equal("the listed minutes", [2]int{list.Items[0].Minutes, list.Items[1].Minutes}, [2]int{1, 2})

	since := &client.ListOptions{Raw: &metav1.ListOptions{ResourceVersion: list.ResourceVersion}}
	watch := check.Must(api.Watch(ctx, &list, since))
	defer watch.Stop()
	check.OK(api.Patch(ctx, &timer, client.RawPatch(types.MergePatchType, []byte(`{"seconds": 300}`))))
	check.Equal("the watched minutes", (<-watch.ResultChan()).Object.(*OldTimer).Minutes, 5)
}

func redirects(ctx context.Context, api client.Client) {
	for label, message := range map[string]string{
		"twice":   "denied the request: reached after two redirects",
		"forever": "stopped after 10 redirects",
	} {
		timer := &Timer{ObjectMeta: named("redirected")}
		timer.Labels = map[string]string{"redirect": label}
		check.Fails(api.Create(ctx, timer), message)
	}
}

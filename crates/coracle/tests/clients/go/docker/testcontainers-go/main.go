// Uses the Docker API as `go test ./...` does with Testcontainers: several processes run at once, and share the reaper
// and a reused container. With the argument `reaper`, it prints the name of the reaper's image.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"sync"
	"time"

	"github.com/moby/moby/client"
	tc "github.com/testcontainers/testcontainers-go"
	tcexec "github.com/testcontainers/testcontainers-go/exec"
	"github.com/testcontainers/testcontainers-go/network"
	"github.com/testcontainers/testcontainers-go/wait"
)

const processes = 4

func main() {
	log.SetFlags(log.Lshortfile)
	switch {
	case len(os.Args) == 1:
		runAll()
	case os.Args[1] == "reaper":
		fmt.Println(tc.ReaperDefaultImage)
	default:
		read(os.Stdin)
		test(context.Background(), os.Args[1])
	}
}

// runAll starts the processes. All but the first wait for the end of their input.
func runAll() {
	gate, opener, err := os.Pipe()
	check(err)
	var group sync.WaitGroup
	for index := range processes {
		command := exec.Command(os.Args[0], fmt.Sprint("package-", index))
		command.Stderr = os.Stderr
		if index > 0 {
			command.Stdin = gate
		}
		group.Go(func() { check(command.Run()) })
	}

	awaitStartOfReaper()
	check(opener.Close())
	group.Wait()
}

// awaitStartOfReaper returns in the middle of the first start. With any engine, the library fails if it finds a reaper
// whose start has not been requested yet.
func awaitStartOfReaper() {
	options := client.EventsListOptions{Since: "1", Filters: make(client.Filters).Add("event", "connect")}
	events := must(client.New(client.FromEnv)).Events(context.Background(), options)
	select {
	case <-events.Messages:
	case err := <-events.Err:
		log.Panic(err)
	}
}

func test(ctx context.Context, name string) {
	shared := serve(ctx, "shared", tc.WithReuseByName("shared"))
	expect(fetch(ctx, shared), "shared")

	private := must(network.New(ctx))
	own := serve(ctx, name, network.WithNetwork([]string{"server"}, private))
	expect(fetch(ctx, own), name)
	expect(read(must(own.CopyFileFromContainer(ctx, "/www/index.html"))), name)

	code, output, err := own.Exec(ctx, []string{"sh", "-c", "wget -qO- http://server/; exit 3"}, tcexec.Multiplexed())
	check(err)
	expect(fmt.Sprint(code, " ", read(output)), "3 "+name)

	check(own.Terminate(ctx, tc.StopTimeout(0)))
	check(private.Remove(ctx))
}

// serve starts a web server whose page is text.
func serve(ctx context.Context, text string, option tc.ContainerCustomizer) tc.Container {
	page := tc.ContainerFile{Reader: strings.NewReader(text), ContainerFilePath: "/www/index.html", FileMode: 0o644}
	// Another process may start a shared container before its page is copied.
	hasPage := wait.ForHTTP("/").WithResponseMatcher(func(body io.Reader) bool { return read(body) == text })
	return must(tc.Run(ctx, "busybox", option, tc.WithFiles(page), tc.WithExposedPorts("80/tcp"),
		tc.WithCmd("sh", "-c", "mkdir -p /www; httpd -h /www && echo listening && sleep 600"),
		tc.WithWaitStrategyAndDeadline(5*time.Minute, wait.ForLog("listening"), hasPage)))
}

func fetch(ctx context.Context, server tc.Container) string {
	response := must(http.Get(must(server.PortEndpoint(ctx, "80/tcp", "http"))))
	defer response.Body.Close()
	return read(response.Body)
}

func read(reader io.Reader) string {
	return string(must(io.ReadAll(reader)))
}

func expect(actual, expected string) {
	if actual != expected {
		log.Panicf("expected %q, got %q", expected, actual)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

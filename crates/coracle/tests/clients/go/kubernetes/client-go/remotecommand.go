// The scenarios for exec and attach.

package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"net/http"
	"net/url"
	"strings"

	"k8s.io/client-go/tools/remotecommand"

	"coracle.test/clients/kubernetes/internal/check"
)

// result is what a remote command has printed, and how it has ended.
type result struct {
	stdout string
	stderr string
	err    error
}

// stream requests stdout, stderr and what the query adds.
func (p pod) stream(subresource, query string, options remotecommand.StreamOptions) result {
	location := p.url(subresource)
	location.RawQuery = "stdout=true&stderr=true&" + query

	var executor remotecommand.Executor
	if p.websocket {
		executor = check.Must(remotecommand.NewWebSocketExecutor(p.config, http.MethodGet, location.String()))
	} else {
		executor = check.Must(remotecommand.NewSPDYExecutor(p.config, http.MethodPost, location))
	}

	var stdout, stderr bytes.Buffer
	options.Stdout = &stdout
	options.Stderr = &stderr
	err := executor.StreamWithContext(context.Background(), options)
	return result{stdout.String(), stderr.String(), err}
}

// shell returns the query that runs a script.
func shell(script string) string {
	return url.Values{"container": {"web"}, "command": {"sh", "-c", script}}.Encode()
}

func execPassesStreamsAndExitCode(p pod) {
	input := make([]byte, 1<<20)
	check.Must(rand.Read(input))

	options := remotecommand.StreamOptions{Stdin: bytes.NewReader(input)}
	got := p.stream("exec", shell("cat; echo done >&2; exit 7")+"&stdin=true", options)
	check.Fails(got.err, "command terminated with exit code 7")
	check.Equal("stdout is the input", got.stdout == string(input), true)
	check.Equal("stderr", got.stderr, "done\n")
}

func execReportsFailures(p pod) {
	var options remotecommand.StreamOptions
	check.Fails(p.stream("exec", "container=web&command=/missing", options).err, "error executing command in container")
	check.Fails(p.stream("exec", "container=none&command=true", options).err, "container none is not valid")
	check.Fails(p.stream("exec", shell("kill -9 $$"), options).err, "exit code 137")
}

// sizeQueue implements remotecommand.TerminalSizeQueue.
type sizeQueue chan *remotecommand.TerminalSize

func (queue sizeQueue) Next() *remotecommand.TerminalSize {
	return <-queue
}

func execResizesTerminal(p pod) {
	sizes := make(sizeQueue, 1)
	sizes <- &remotecommand.TerminalSize{Width: 97, Height: 41}
	defer close(sizes)

	query := shell(`until stty size 2>&1 | grep '41 97'; do sleep 0.05; done`) + "&tty=true"
	got := p.stream("exec", query, remotecommand.StreamOptions{Tty: true, TerminalSizeQueue: sizes})
	check.Equal("the terminal's size", got, result{stdout: "41 97\r\n"})
}

// Without StreamOptions.Tty, client-go opens stderr in place of the resize stream.
func execRunsWhenOnlyURLAsksForTerminal(p pod) {
	got := p.stream("exec", shell("echo ran")+"&tty=true", remotecommand.StreamOptions{})
	check.Equal("a terminal in the URL", got, result{stdout: "ran\r\n"})
}

func attachRelaysInputAndOutput(p pod) {
	got := p.stream("attach", "container=echo&stdin=true", remotecommand.StreamOptions{Stdin: strings.NewReader("typed\n")})
	check.Equal("attach", got, result{stdout: "prompt: typed\n", stderr: "done\n"})
}

func attachSucceedsWithoutOutput(p pod) {
	got := p.stream("attach", "container=early&stdin=true", remotecommand.StreamOptions{Stdin: strings.NewReader("")})
	check.Equal("attach after the last output", got, result{})
}

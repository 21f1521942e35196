// Package check has the assertions of the client programs. A failed assertion panics, so deferred cleanup still runs.
package check

import (
	"fmt"
	"strings"
)

// OK fails if there is an error.
func OK(err error) {
	if err != nil {
		panic(err)
	}
}

// Must returns the result of a call that must succeed.
func Must[T any](value T, err error) T {
	OK(err)
	return value
}

// Equal fails if the two values differ.
func Equal[T comparable](what string, got, want T) {
	if got != want {
		panic(fmt.Sprintf("%s: got %#v, want %#v", what, got, want))
	}
}

// Fails requires an error whose message contains the text.
func Fails(err error, text string) {
	if err == nil || !strings.Contains(err.Error(), text) {
		panic(fmt.Sprintf("got the error %v, want %q", err, text))
	}
}

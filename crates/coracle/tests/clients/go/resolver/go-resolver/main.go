// Looks up each argument with Go's own resolver, and prints a line with the results, separated by spaces.
// An argument that is an IP address gets a reverse lookup.
package main

import (
	"errors"
	"fmt"
	"net"
	"os"
)

func main() {
	for _, name := range os.Args[1:] {
		if net.ParseIP(name) != nil {
			names, err := net.LookupAddr(name)
			show("ptr", names, err)
		} else {
			lookUp(name)
		}
		fmt.Println()
	}
}

func lookUp(name string) {
	hosts, err := net.LookupHost(name)
	show("host", hosts, err)
	canonical, err := net.LookupCNAME(name)
	show("cname", []string{canonical}, err)
	texts, err := net.LookupTXT(name)
	show("txt", texts, err)

	var targets []string
	_, services, err := net.LookupSRV("", "", name)
	for _, service := range services {
		targets = append(targets, fmt.Sprintf("%s:%d", service.Target, service.Port))
	}
	show("srv", targets, err)

	var exchanges []string
	records, err := net.LookupMX(name)
	for _, record := range records {
		exchanges = append(exchanges, record.Host)
	}
	show("mx", exchanges, err)
}

// The text of an error names the server, so only its cause is printed.
func show(kind string, values []string, err error) {
	if failure, ok := errors.AsType[*net.DNSError](err); ok {
		values = []string{fmt.Sprintf("error,missing=%t", failure.IsNotFound)}
	} else if err != nil {
		panic(err)
	}
	for _, value := range values {
		fmt.Printf(" %s=%s", kind, value)
	}
}

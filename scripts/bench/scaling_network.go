package main

import (
	"errors"
	"os"
	"os/exec"
)

// The addresses in every namespacePair.
const coordinatorIP, workersIP = "10.0.0.1", "10.0.0.2"

// netNamespace is the name of a network namespace.
type netNamespace string

func (n netNamespace) path() string { return "/run/netns/" + string(n) }

// wrapCommand returns a command line that runs args in the namespace. Unlike ip netns exec, it leaves the cgroups
// visible.
func (n netNamespace) wrapCommand(args ...string) []string {
	return append([]string{"nsenter", "--net=" + n.path()}, args...)
}

// namespacePair separates a cluster's workers from its coordinator and client, because workers compress shuffle data
// only if the coordinator appears to be on another machine. Nothing outside can reach the two namespaces, so it is safe
// to use --insecure in them.
type namespacePair struct{ coordinator, workers netNamespace }

func (n *namespacePair) create() error {
	const script = `
		ip netns add "$1"
		ip netns add "$3"
		ip -n "$1" link add eth0 type veth peer name eth0 netns "$3"
		configure() { ip -n "$1" address add "$2/24" dev eth0; ip -n "$1" link set eth0 up; ip -n "$1" link set lo up; }
		configure "$1" "$2"
		configure "$3" "$4"`
	_, err := runAndMeasure(exec.Command("sh", "-ec", script, "sh", string(n.coordinator), coordinatorIP, string(n.workers), workersIP))
	return err
}

// remove deletes the namespaces that exist.
func (n *namespacePair) remove() (failed error) {
	for _, namespace := range []netNamespace{n.coordinator, n.workers} {
		if _, err := os.Stat(namespace.path()); err == nil {
			_, err := runAndMeasure(exec.Command("ip", "netns", "delete", string(namespace)))
			failed = errors.Join(failed, err)
		}
	}
	return failed
}

// Package ssh runs workers on other machines through the user's ssh command. It decides how the binary is copied
// to a host, how a worker's connections travel over ssh's standard streams, and when a host is tried again. Its
// callers choose the workers' flags, and serve the workers' connections.
//
// [Workers] is used by `run --ssh`, and [Launcher] by `up ssh`. [Tunnel] is the worker's end.
package ssh

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// maxHosts limits the number of hosts, because each host needs an ssh process on this machine.
const maxHosts = 1000

// Host is a machine that ssh can reach.
type Host struct {
	// Name is [USER@]HOST[:PORT]. HOST may be a name from ssh's configuration.
	Name string
	// Slots is how many batches run on the host at once. If it is 0, the worker's flags decide.
	Slots int
}

// hostPattern matches [SLOTS/][USER@]HOST[:PORT], where HOST may also be an IPv6 address without a port. Its two groups
// are SLOTS and the rest. It rejects anything that ssh would take for an option, or that the shell of a ProxyCommand
// would interpret. It is compiled lazily, because compiling is slow.
var hostPattern = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`^(?:([1-9]\d{0,3})/)?((?:\w[\w.@-]{0,254}@)?(?:\w[\w.+-]{0,254}(?::\d{1,5})?|[[:xdigit:]]{0,4}(?::[[:xdigit:]]{0,4}){2,7}))$`)
})

// hostCommentPattern matches a comment in a file of hosts.
var hostCommentPattern = regexp.MustCompile(`(^|\s)#.*`)

// ParseHosts parses lists of [SLOTS/][USER@]HOST[:PORT], which are separated by commas or white space.
// A # begins a comment.
func ParseHosts(lists ...string) ([]Host, error) {
	text := hostCommentPattern.ReplaceAllString(strings.Join(lists, "\n"), "")
	words := strings.Fields(strings.ReplaceAll(text, ",", " "))
	if len(words) == 0 {
		return nil, errors.New("name at least one host, such as node1 or ada@node2")
	}
	if len(words) > maxHosts {
		return nil, fmt.Errorf("%d hosts are too many: the limit is %d", len(words), maxHosts)
	}

	var hosts []Host
	for _, word := range words {
		parts := hostPattern().FindStringSubmatch(word)
		switch {
		case strings.HasPrefix(word, "-"):
			return nil, fmt.Errorf("the host %.80q begins with -: put options for ssh into ~/.ssh/config", word)
		case word == ":":
			return nil, errors.New(`the host ":" is not supported: write localhost, which needs an ssh login like any other host`)
		case strings.Index(word, "[") > 0:
			return nil, fmt.Errorf(`%.80q is not a host: let the shell expand a range, as in "$(echo node{1..4})"`, word)
		case parts == nil:
			return nil, fmt.Errorf("%.80q is not a host: write HOST, USER@HOST or HOST:PORT, and 4/HOST for four batches at once", word)
		case slices.ContainsFunc(hosts, func(h Host) bool { return h.Name == parts[2] }):
			return nil, fmt.Errorf("the host %s is named twice: write 2/%[1]s for two batches at once", parts[2])
		}
		slots, _ := strconv.Atoi(parts[1]) // 0 if there is no number
		hosts = append(hosts, Host{Name: parts[2], Slots: slots})
	}
	return hosts, nil
}

// destinationArgs returns the arguments that name the host to ssh. The last one is [USER@]HOST.
func (h Host) destinationArgs() []string {
	// One colon means HOST:PORT. An IPv6 address has more colons.
	if parts := strings.Split(h.Name, ":"); len(parts) == 2 {
		return []string{"-p", parts[1], parts[0]}
	}
	return []string{h.Name}
}

// WorkerName returns the host's name, shortened if necessary to serve as a worker's name. A shortened name ends in
// index, the host's position in its list, so that it stays unique.
func (h Host) WorkerName(index int) string {
	const maxBytes = 58 // leaves room for the index, since a worker's name has at most 63 bytes
	if len(h.Name) <= maxBytes {
		return h.Name
	}
	return fmt.Sprintf("%s~%d", h.Name[:maxBytes], index)
}

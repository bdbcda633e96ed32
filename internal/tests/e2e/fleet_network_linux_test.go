package e2e

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

// Each host of the fleet is a network namespace that is plugged into a bridge. Unlike the type network, which forwards
// packets in the test process, a bridge costs almost no CPU time. The test itself is a client on the main bridge.
const (
	mainBridge     = "br0"
	isolatedBridge = "br1" // for the hosts that are cut off, which can still reach each other
	portPrefix     = "p-"  // followed by a host's name, it names the bridge's end of that host's link
)

// hostAddresses returns the IP and MAC addresses of a host, or those of the test if the name is mainBridge.
func (f *testFleet) hostAddresses(host string) (ip, mac string) {
	number := slices.Index(f.allHosts, host) + 2
	return fmt.Sprintf("10.99.%d.%d", number/256, number%256), fmt.Sprintf("02:00:00:00:%02x:%02x", number/256, number%256)
}

// createNetwork creates all hosts. Their neighbour entries are static, because the kernel's table of learned neighbours
// is shared by all namespaces and holds only about a thousand. This also makes a lost host silent, as it would be
// behind a router.
func (f *testFleet) createNetwork() {
	clientIP, clientMAC := f.hostAddresses(mainBridge)
	links := []string{
		"link set lo up",
		"link add " + mainBridge + " address " + clientMAC + " up type bridge mcast_snooping 0",
		"link add " + isolatedBridge + " up type bridge mcast_snooping 0",
		"address add " + clientIP + "/16 dev " + mainBridge,
	}
	hostsFile := "127.0.0.1 localhost\n"
	for _, host := range f.allHosts {
		ip, mac := f.hostAddresses(host)
		hostsFile += ip + " " + host + "\n"
		links = append(links,
			"netns add "+host,
			"link add "+portPrefix+host+" type veth peer name eth0 address "+mac+" netns "+host,
			"link set "+portPrefix+host+" addrgenmode none", // no IPv6, whose multicasts would reach every host
			"link set "+portPrefix+host+" up")
	}
	f.runBatch(append(links, f.neighbourCommands(mainBridge, mainBridge)...), "ip")
	f.plugInto(mainBridge, f.allHosts)

	for _, host := range f.allHosts {
		ip, _ := f.hostAddresses(host)
		setup := []string{"link set lo up", "link set eth0 addrgenmode none", "address add " + ip + "/16 dev eth0", "link set eth0 up"}
		f.runBatch(append(setup, f.neighbourCommands(host, "eth0")...), "nsenter", "--net=/run/netns/"+host, "ip")
	}

	harness.WriteFile(f, filepath.Join(f.dir, "hosts"), hostsFile)
	must.OK(f, syscall.Mount(filepath.Join(f.dir, "hosts"), "/etc/hosts", "", syscall.MS_BIND, ""))
}

// neighbourCommands returns the ip commands that tell a host the MAC addresses of all the others.
func (f *testFleet) neighbourCommands(host, device string) (commands []string) {
	for _, other := range append([]string{mainBridge}, f.allHosts...) {
		if other != host {
			ip, mac := f.hostAddresses(other)
			commands = append(commands, "neighbour add "+ip+" lladdr "+mac+" dev "+device+" nud permanent")
		}
	}
	return commands
}

// cutOff separates hosts from the others and from the test, until they are reconnected or the phase ends.
func (f *testFleet) cutOff(hosts ...string) {
	f.plugInto(isolatedBridge, hosts)
	f.Cleanup(func() { f.reconnect(hosts...) })
}

func (f *testFleet) reconnect(hosts ...string) { f.plugInto(mainBridge, hosts) }

// plugInto moves hosts to a bridge. It turns flooding off, because the bridge would otherwise copy each packet for an
// absent host to all of its ports.
func (f *testFleet) plugInto(bridge string, hosts []string) {
	var moves, forwarding []string
	for _, host := range hosts {
		_, mac := f.hostAddresses(host)
		port := portPrefix + host
		moves = append(moves, "link set "+port+" master "+bridge)
		forwarding = append(forwarding, "link set dev "+port+" flood off", "fdb replace "+mac+" dev "+port+" master static")
	}
	f.runBatch(moves, "ip")
	f.runBatch(forwarding, "bridge")
}

// runBatch runs many commands in one call of ip or bridge.
func (f *testFleet) runBatch(commands []string, tool ...string) {
	f.Helper()
	cmd := exec.Command(tool[0], append(tool[1:], "-batch", "-")...)
	cmd.Stdin = strings.NewReader(strings.Join(commands, "\n") + "\n")
	if out, err := cmd.CombinedOutput(); err != nil {
		f.Fatalf("%v: %v: %s", cmd.Args, err, out)
	}
}

package e2e

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// network is a set of simulated hosts. Each host is a network namespace with a device eth0. The test process
// forwards the packets between the hosts, and delays or drops them as the test requires.
type network struct {
	*testEnv
	namespacePrefix string
	hasIPv6         bool

	mu             sync.Mutex
	hosts          map[string]*virtualHost
	hostsByAddress map[netip.Addr]*virtualHost
	blockedPairs   map[[2]string]bool // the senders and receivers between which packets are dropped
	random         *rand.Rand
}

// virtualHost is the simulated network's view of one host: its device, and the two directions of its link.
type virtualHost struct {
	name              string
	tun               *os.File
	outbound, inbound wire
}

// wire is one direction of a host's link.
type wire struct {
	linkFault
	busyUntil    time.Time       // when a link with a limited rate will have sent the packets that it has accepted
	bytesByPorts map[[4]byte]int // for stallAfterBytes, the bytes of each connection, by its two ports
}

// packet is a packet in transit.
type packet struct {
	data      []byte
	deliverAt time.Time
}

// linkFault describes what is wrong with a link in one direction. The zero value is a healthy link.
type linkFault struct {
	lossRate        float64 // the share of packets that are lost
	delay           time.Duration
	maxPacketBytes  int     // larger packets are dropped silently, as they are on a path with a wrong MTU
	bytesPerSecond  int     // the link's rate
	resetRate       float64 // the share of TCP segments over IPv4 that reset their connection
	stallAfterBytes int     // a TCP connection over IPv4 loses all packets after this much data, as behind a faulty firewall
}

// linkDirection is a direction on a host's link.
type linkDirection int

const (
	outgoing linkDirection = 1 << iota // the packets that the host sends
	incoming                           // the packets that are sent to the host
)

// The network's addresses. Most hosts share one subnet. A host behind a router has its own subnet.
const (
	subnetPrefix     = "10.77.0."
	subnetPrefixIPv6 = "fd00:77::"
	// maxPacketsInTransit limits the number of packets in transit from one host to another.
	maxPacketsInTransit = 4096
	// maxBacklog is how long a packet may queue for a slow link. Beyond that it is dropped, which makes TCP slow down.
	maxBacklog = 500 * time.Millisecond
	// networkSeed decides which packets are lost.
	networkSeed = 7
)

var networkCount atomic.Int32

// newNetwork creates a network without hosts. It skips the test if it lacks the permissions.
func newNetwork(w *testEnv) *network {
	w.Helper()
	if os.Getuid() != 0 {
		w.Skip("SKIPPED: network namespaces need root; run this test as root to see a cluster over a broken network")
	}
	n := &network{
		testEnv: w, namespacePrefix: fmt.Sprintf("millrace-%d-%d-", os.Getpid(), networkCount.Add(1)),
		hosts: map[string]*virtualHost{}, hostsByAddress: map[netip.Addr]*virtualHost{}, blockedPairs: map[[2]string]bool{}, random: rand.New(rand.NewPCG(networkSeed, networkSeed)),
	}
	if err := n.probe(); err != nil {
		w.Skipf("SKIPPED: no network can be made here: %v", err)
	}
	return n
}

// probe checks that namespaces and TUN devices work, and whether IPv6 does.
func (n *network) probe() error {
	name := n.namespacePrefix + "probe"
	if err := runTool("ip", "netns", "add", name); err != nil {
		return err
	}
	defer runTool("ip", "netns", "delete", name)
	tun, err := inNamespace(name, openTUN)
	if err != nil {
		return err
	}
	n.hasIPv6 = runTool("ip", "-n", name, "address", "add", subnetPrefixIPv6+"1/64", "dev", "eth0") == nil
	return tun.Close()
}

// runTool runs a command-line tool, and returns an error if the tool fails.
func runTool(args ...string) error {
	if out, err := exec.Command(args[0], args[1:]...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", strings.Join(args, " "), err, out)
	}
	return nil
}

// inNamespace calls a function on a thread in a network namespace. Sockets and devices that the function opens stay
// in that namespace.
func inNamespace[T any](namespace string, open func() (T, error)) (opened T, err error) {
	ns, err := os.Open("/run/netns/" + namespace)
	if err != nil {
		return opened, err
	}
	defer ns.Close()

	done := make(chan struct{})
	go func() {
		defer close(done)
		// Never unlock the thread, so that it ends with this goroutine and is not reused in the wrong namespace.
		runtime.LockOSThread()
		if err = unix.Setns(int(ns.Fd()), unix.CLONE_NEWNET); err != nil {
			err = fmt.Errorf("enter %s: %w", namespace, err)
			return
		}
		opened, err = open()
	}()
	<-done
	return opened, err
}

// openTUN creates the device eth0 in the calling thread's namespace, and returns this process's end of it.
func openTUN() (*os.File, error) {
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("open /dev/net/tun: %w", err)
	}
	request, err := unix.NewIfreq("eth0")
	if err == nil {
		request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI)
		err = unix.IoctlIfreq(fd, unix.TUNSETIFF, request)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("make a network device: %w", err), unix.Close(fd))
	}
	return os.NewFile(uintptr(fd), "tun"), nil
}

// addHost adds a host to the shared subnet, and returns its address.
func (n *network) addHost(name string) string {
	n.Helper()
	number := len(n.hosts) + 1
	address := fmt.Sprint(subnetPrefix, number)
	n.createHost(name, address)
	if n.hasIPv6 {
		n.assignAddress(name, n.ipv6Address(name), "64")
	}
	return address
}

// ipv6Address returns the IPv6 address of a host in the shared subnet. It is empty without IPv6.
func (n *network) ipv6Address(name string) string {
	for a, h := range n.hostsByAddress {
		if h.name == name && a.Is4() && n.hasIPv6 {
			return fmt.Sprint(subnetPrefixIPv6, a.As4()[3])
		}
	}
	return ""
}

// addHostBehindRouter adds a host behind a router, in a subnet of its own, and returns the host's address.
func (n *network) addHostBehindRouter(name string) string {
	n.Helper()
	address := fmt.Sprintf("10.%d.0.1", 78+len(n.hosts))
	n.createHost(name, address)
	return address
}

func (n *network) createHost(name, address string) {
	n.Helper()
	namespace := n.namespacePrefix + name
	n.mustRunTool("ip", "netns", "add", namespace)
	tun, err := inNamespace(namespace, openTUN)
	if err != nil {
		n.Fatal(err)
	}
	h := &virtualHost{name: name, tun: tun}
	n.mu.Lock()
	n.hosts[name] = h
	n.mu.Unlock()
	n.assignAddress(name, address, "24")
	n.mustRunTool("ip", "-n", namespace, "link", "set", "lo", "up")
	n.mustRunTool("ip", "-n", namespace, "link", "set", "eth0", "up")
	n.mustRunTool("ip", "-n", namespace, "route", "add", "default", "dev", "eth0")
	over := make(chan struct{})
	var carrying sync.WaitGroup
	carrying.Go(func() { n.forwardPackets(h, over) })
	n.Cleanup(func() {
		close(over)
		tun.Close()
		carrying.Wait()
		n.mustRunTool("ip", "netns", "delete", namespace)
	})
}

func (n *network) mustRunTool(args ...string) {
	n.Helper()
	if err := runTool(args...); err != nil {
		n.Fatal(err)
	}
}

// assignAddress assigns an address to a host.
func (n *network) assignAddress(name, address, bits string) {
	n.Helper()
	args := []string{"ip", "-n", n.namespacePrefix + name, "address", "add", address + "/" + bits, "dev", "eth0"}
	a := netip.MustParseAddr(address)
	if a.Is6() {
		args = append(args, "nodad")
	}
	n.mustRunTool(args...)
	n.mu.Lock()
	defer n.mu.Unlock()
	n.hostsByAddress[a] = n.hosts[name]
}

// setLinkFault applies a fault to a host's link.
func (n *network) setLinkFault(name string, w linkDirection, f linkFault) {
	n.mu.Lock()
	defer n.mu.Unlock()
	h := n.hosts[name]
	if w&outgoing != 0 {
		h.outbound = wire{linkFault: f, bytesByPorts: map[[4]byte]int{}}
	}
	if w&incoming != 0 {
		h.inbound = wire{linkFault: f, bytesByPorts: map[[4]byte]int{}}
	}
}

// partition drops all further packets between two hosts.
func (n *network) partition(a, b string) { n.setPartition(a, b, outgoing|incoming, true) }

// setPartition starts or stops dropping the packets between a host and a peer. The direction is that of the host's link.
func (n *network) setPartition(name, peer string, w linkDirection, apart bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if w&outgoing != 0 {
		n.blockedPairs[[2]string{name, peer}] = apart
	}
	if w&incoming != 0 {
		n.blockedPairs[[2]string{peer, name}] = apart
	}
}

// signalHost sends a signal to every process on a host, and returns how many there were.
func (n *network) signalHost(name string, signal syscall.Signal) int {
	n.Helper()
	out, err := exec.Command("ip", "netns", "pids", n.namespacePrefix+name).Output()
	if err != nil {
		n.Fatalf("list the processes of %s: %v", name, err)
	}
	count := 0
	for _, word := range strings.Fields(string(out)) {
		// The test process is listed too if inNamespace happened to run on its main thread.
		if pid, err := strconv.Atoi(word); err == nil && pid != os.Getpid() {
			syscall.Kill(pid, signal) // the process may have exited meanwhile
			count++
		}
	}
	return count
}

// forwardPackets forwards the packets that a host sends. Each pair of hosts has its own queue, so that one slow link doesn't
// delay the packets of other hosts.
func (n *network) forwardPackets(h *virtualHost, over <-chan struct{}) {
	var delivering sync.WaitGroup
	defer delivering.Wait()
	queues := map[*virtualHost]chan packet{}
	buffer := make([]byte, 1<<16)
	for {
		size, err := h.tun.Read(buffer)
		if err != nil {
			return
		}
		p := packet{data: append([]byte(nil), buffer[:size]...), deliverAt: time.Now()}
		there := n.route(h, &p)
		if there == nil {
			continue
		}
		if queues[there] == nil {
			queue := make(chan packet, maxPacketsInTransit)
			queues[there] = queue
			delivering.Go(func() { there.deliver(queue, over) })
		}
		select {
		case queues[there] <- p:
		// Drop the packet, because the queue is full.
		default:
		}
	}
}

// route applies the faults on a packet's path, and returns its destination, or nil if the packet is lost.
func (n *network) route(h *virtualHost, p *packet) *virtualHost {
	n.mu.Lock()
	defer n.mu.Unlock()
	there := n.hostsByAddress[destination(p.data)]
	if there == nil || n.blockedPairs[[2]string{h.name, there.name}] {
		return nil
	}
	for _, w := range []*wire{&h.outbound, &there.inbound} {
		if lost := w.transmit(p, n.random); lost {
			return nil
		}
	}
	return there
}

// transmit applies the wire's fault to a packet.
func (w *wire) transmit(p *packet, draw *rand.Rand) (lost bool) {
	tooLarge := w.maxPacketBytes > 0 && len(p.data) > w.maxPacketBytes
	if tooLarge || draw.Float64() < w.lossRate {
		return true
	}
	segment := tcpSegment(p.data)
	if segment != nil && w.stallAfterBytes > 0 {
		ports := [4]byte(segment)
		w.bytesByPorts[ports] += len(segment)
		if w.bytesByPorts[ports] > w.stallAfterBytes {
			return true
		}
	}
	if w.bytesPerSecond > 0 {
		backlog := max(0, w.busyUntil.Sub(p.deliverAt))
		if backlog > maxBacklog {
			return true
		}
		p.deliverAt = p.deliverAt.Add(backlog + time.Duration(len(p.data))*time.Second/time.Duration(w.bytesPerSecond))
		w.busyUntil = p.deliverAt
	}
	if segment != nil && w.resetRate > 0 && draw.Float64() < w.resetRate {
		setResetFlag(segment)
	}
	p.deliverAt = p.deliverAt.Add(w.delay)
	return false
}

// tcpSegment returns the TCP segment in an IPv4 packet, or nil for any other packet.
func tcpSegment(data []byte) []byte {
	const protocolAt = 9
	if data[0]>>4 != 4 || data[protocolAt] != unix.IPPROTO_TCP {
		return nil
	}
	return data[4*(data[0]&0x0f):]
}

// setResetFlag turns a TCP segment into a reset. The receiver closes the connection, and answers the sender's next
// segment with a reset of its own.
func setResetFlag(segment []byte) {
	const flagsAt, checksumAt, rst = 13, 16, 0x04
	if segment[flagsAt]&rst != 0 {
		return
	}
	segment[flagsAt] |= rst
	// Update the checksum incrementally, as in RFC 1624.
	sum := uint32(^binary.BigEndian.Uint16(segment[checksumAt:])) + rst
	binary.BigEndian.PutUint16(segment[checksumAt:], ^uint16(sum+sum>>16))
}

// destination returns an IP packet's destination address.
func destination(data []byte) (a netip.Addr) {
	switch {
	case len(data) >= 20 && data[0]>>4 == 4:
		a, _ = netip.AddrFromSlice(data[16:20])
	case len(data) >= 40 && data[0]>>4 == 6:
		a, _ = netip.AddrFromSlice(data[24:40])
	}
	return a
}

// deliver writes each incoming packet to the host's device when the packet's delay has passed. It keeps the
// packets in order.
func (h *virtualHost) deliver(queue <-chan packet, over <-chan struct{}) {
	for {
		select {
		case <-over:
			return
		case p := <-queue:
			if wait := time.Until(p.deliverAt); wait > 0 {
				select {
				case <-over:
					return
				case <-time.After(wait):
				}
			}
			// Ignore errors, because the device may already be down.
			h.tun.Write(p.data)
		}
	}
}

// wrapForHost returns a wrapper script that execs a program in a host's namespace.
func (n *network) wrapForHost(host, program string) string {
	n.Helper()
	path := filepath.Join(n.path("on"), host)
	text := fmt.Sprintf("#!/bin/sh\nexec ip netns exec %s%s %s \"$@\"\n", n.namespacePrefix, host, program)
	// Block forks while the file is open for writing. Another test's child process could otherwise inherit it, and
	// executing the file would fail with ETXTBSY.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	if err := errors.Join(os.MkdirAll(n.path("on"), 0o755), os.WriteFile(path, []byte(text), 0o755)); err != nil {
		n.Fatal(err)
	}
	return path
}

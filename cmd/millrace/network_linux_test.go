package main_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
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
	*world
	prefix string
	hasSix bool

	mu    sync.Mutex
	hosts map[string]*host
	at    map[netip.Addr]*host
	apart map[[2]string]bool // pairs of hosts whose packets are dropped
	draw  *rand.Rand
}

// host is the simulated network's view of one host: its device, its faults and its incoming packets.
type host struct {
	name     string
	tun      *os.File
	from, to fault       // the faults of the host's link, in each direction
	arrive   chan packet // packets for this host
}

// packet is a packet in transit.
type packet struct {
	data []byte
	due  time.Time
}

// fault is the delay and loss of a link in one direction.
type fault struct {
	loss  float64 // the share of packets that are lost
	delay time.Duration
}

// way is a direction on a host's link.
type way int

const (
	from way = 1 << iota // the packets that the host sends
	to                   // the packets that are sent to the host
)

// The network's addresses. Most hosts share one subnet. A host behind a router has its own subnet.
const (
	nearNet = "10.77.0."
	nearSix = "fd00:77::"
	// onTheWay limits the number of packets in transit to one host.
	onTheWay = 4096
	// networkSeed decides which packets are lost.
	networkSeed = 7
)

var networks atomic.Int32

// newNetwork creates a network without hosts. It skips the test if it lacks the permissions.
func newNetwork(w *world) *network {
	w.Helper()
	if os.Getuid() != 0 {
		w.Skip("SKIPPED: network namespaces need root; run this test as root to see a cluster over a broken network")
	}
	n := &network{
		world: w, prefix: fmt.Sprintf("millrace-%d-%d-", os.Getpid(), networks.Add(1)),
		hosts: map[string]*host{}, at: map[netip.Addr]*host{}, apart: map[[2]string]bool{}, draw: rand.New(rand.NewPCG(networkSeed, networkSeed)),
	}
	if err := n.probe(); err != nil {
		w.Skipf("SKIPPED: no network can be made here: %v", err)
	}
	return n
}

// probe checks that namespaces and TUN devices work, and whether IPv6 does.
func (n *network) probe() error {
	name := n.prefix + "probe"
	if err := try("ip", "netns", "add", name); err != nil {
		return err
	}
	defer try("ip", "netns", "delete", name)
	tun, err := openTUN(name)
	if err != nil {
		return err
	}
	n.hasSix = try("ip", "-n", name, "address", "add", nearSix+"1/64", "dev", "eth0") == nil
	return tun.Close()
}

// try runs a command-line tool, and returns an error if the tool fails.
func try(args ...string) error {
	if out, err := exec.Command(args[0], args[1:]...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", strings.Join(args, " "), err, out)
	}
	return nil
}

// openTUN creates the device eth0 in a namespace, and returns this process's end of it.
func openTUN(namespace string) (tun *os.File, err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		// Never unlock the thread, so that it ends with this goroutine and is not reused in the wrong namespace.
		runtime.LockOSThread()
		tun, err = openTUNHere("/run/netns/" + namespace)
	}()
	<-done
	return tun, err
}

// openTUNHere moves the calling thread into a namespace, and creates the device.
func openTUNHere(namespace string) (*os.File, error) {
	ns, err := os.Open(namespace)
	if err != nil {
		return nil, err
	}
	defer ns.Close()
	if err := unix.Setns(int(ns.Fd()), unix.CLONE_NEWNET); err != nil {
		return nil, fmt.Errorf("enter %s: %w", namespace, err)
	}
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

// host adds a host to the shared subnet, and returns its address.
func (n *network) host(name string) string {
	n.Helper()
	number := len(n.hosts) + 1
	address := fmt.Sprint(nearNet, number)
	n.add(name, address)
	if n.hasSix {
		n.number(name, n.six(name), "64")
	}
	return address
}

// six returns the IPv6 address of a host in the shared subnet. It is empty without IPv6.
func (n *network) six(name string) string {
	for a, h := range n.at {
		if h.name == name && a.Is4() && n.hasSix {
			return fmt.Sprint(nearSix, a.As4()[3])
		}
	}
	return ""
}

// behind adds a host behind a router, in a subnet of its own, and returns the host's address.
func (n *network) behind(name string) string {
	n.Helper()
	address := fmt.Sprintf("10.%d.0.1", 78+len(n.hosts))
	n.add(name, address)
	return address
}

func (n *network) add(name, address string) {
	n.Helper()
	namespace := n.prefix + name
	n.do("ip", "netns", "add", namespace)
	tun, err := openTUN(namespace)
	if err != nil {
		n.Fatal(err)
	}
	h := &host{name: name, tun: tun, arrive: make(chan packet, onTheWay)}
	n.mu.Lock()
	n.hosts[name] = h
	n.mu.Unlock()
	n.number(name, address, "24")
	n.do("ip", "-n", namespace, "link", "set", "lo", "up")
	n.do("ip", "-n", namespace, "link", "set", "eth0", "up")
	n.do("ip", "-n", namespace, "route", "add", "default", "dev", "eth0")
	over := make(chan struct{})
	var carrying sync.WaitGroup
	carrying.Go(func() { n.carry(h) })
	carrying.Go(func() { h.deliver(over) })
	n.Cleanup(func() {
		close(over)
		tun.Close()
		carrying.Wait()
		n.do("ip", "netns", "delete", namespace)
	})
}

func (n *network) do(args ...string) {
	n.Helper()
	if err := try(args...); err != nil {
		n.Fatal(err)
	}
}

// number assigns an address to a host.
func (n *network) number(name, address, bits string) {
	n.Helper()
	args := []string{"ip", "-n", n.prefix + name, "address", "add", address + "/" + bits, "dev", "eth0"}
	a := netip.MustParseAddr(address)
	if a.Is6() {
		args = append(args, "nodad")
	}
	n.do(args...)
	n.mu.Lock()
	defer n.mu.Unlock()
	n.at[a] = n.hosts[name]
}

// spoil applies a fault to a host's link.
func (n *network) spoil(name string, w way, f fault) {
	n.mu.Lock()
	defer n.mu.Unlock()
	h := n.hosts[name]
	if w&from != 0 {
		h.from = f
	}
	if w&to != 0 {
		h.to = f
	}
}

// part drops all further packets between two hosts.
func (n *network) part(a, b string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.apart[[2]string{a, b}], n.apart[[2]string{b, a}] = true, true
}

// carry forwards the packets that a host sends.
func (n *network) carry(h *host) {
	buffer := make([]byte, 1<<16)
	for {
		size, err := h.tun.Read(buffer)
		if err != nil {
			return
		}
		data := append([]byte(nil), buffer[:size]...)
		if there, delay := n.route(h, data); there != nil {
			select {
			case there.arrive <- packet{data, time.Now().Add(delay)}:
			// Drop the packet, because the queue is full.
			default:
			}
		}
	}
}

// route returns a packet's destination and delay. The destination is nil if the packet is lost.
func (n *network) route(h *host, data []byte) (*host, time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	there := n.at[destination(data)]
	if there == nil || n.apart[[2]string{h.name, there.name}] || n.draw.Float64() < h.from.loss || n.draw.Float64() < there.to.loss {
		return nil, 0
	}
	return there, h.from.delay + there.to.delay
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
func (h *host) deliver(over <-chan struct{}) {
	for {
		select {
		case <-over:
			return
		case p := <-h.arrive:
			if wait := time.Until(p.due); wait > 0 {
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

// on returns a wrapper script that execs a program in a host's namespace.
func (n *network) on(host, program string) string {
	n.Helper()
	path := filepath.Join(n.path("on"), host)
	text := fmt.Sprintf("#!/bin/sh\nexec ip netns exec %s%s %s \"$@\"\n", n.prefix, host, program)
	// Block forks while the file is open for writing. Another test's child process could otherwise inherit it, and
	// executing the file would fail with ETXTBSY.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	if err := errors.Join(os.MkdirAll(n.path("on"), 0o755), os.WriteFile(path, []byte(text), 0o755)); err != nil {
		n.Fatal(err)
	}
	return path
}

package e2e

import (
	"math/rand/v2"
	"slices"
	"syscall"
	"time"
)

// faultLayer is the part of a host that a fault breaks.
type faultLayer int

const (
	processLayer faultLayer = iota
	linkLayer               // the traffic with all other hosts
	peerLayer               // the traffic with one other host
	storeLayer
	inputLayer
)

// faultInjector starts a fault on a host. The peer matters only in peerLayer.
type faultInjector func(s *netSite, host, peer string) (repair func())

// chaosFault is a kind of fault that a host can have.
type chaosFault struct {
	name   string
	layer  faultLayer
	inject faultInjector
}

// isolation cuts a host off from the network. A coordinator keeps its access to the store.
var isolation = chaosFault{"isolation", linkLayer, linkInjector(from|to, fault{loss: 1})}

const slowLink = "slow link"

// storeTempFolder is where every write to a store begins.
const storeTempFolder = "/.aside/"

var chaosFaults = []chaosFault{
	{"kill", processLayer, injectKill},
	{"freeze", processLayer, injectFreeze},
	isolation,
	{"all outgoing packets dropped", linkLayer, linkInjector(from, fault{loss: 1})},
	{"all incoming packets dropped", linkLayer, linkInjector(to, fault{loss: 1})},
	{"large outgoing packets dropped", linkLayer, linkInjector(from, wrongMTU)},
	{"large incoming packets dropped", linkLayer, linkInjector(to, wrongMTU)},
	// A wrong MTU also blocks TLS handshakes, so its worker soon drops out. With these faults, a worker keeps taking work.
	{"long outgoing transfers stall", linkLayer, linkInjector(from, fault{stallAfterBytes: 500_000})},
	{"long incoming transfers stall", linkLayer, linkInjector(to, fault{stallAfterBytes: 500_000})},
	{"resets", linkLayer, linkInjector(from|to, fault{resets: 0.05})},
	{slowLink, linkLayer, linkInjector(from|to, fault{bytesPerSecond: 200_000, delay: 40 * time.Millisecond})},
	{"partition", peerLayer, partitionInjector(from | to)},
	{"one-way partition", peerLayer, partitionInjector(from)},
	{"slow store", storeLayer, mountInjector("store", fileFault{events: fileOpens, delay: 300 * time.Millisecond})},
	{"failing store", storeLayer, mountInjector("store", fileFault{events: allOpens, errno: syscall.EIO})},
	{"hung store", storeLayer, mountInjector("store", fileFault{events: allOpens, delay: untilRepair})},
	{"failing store writes", storeLayer, mountInjector("store", fileFault{events: fileOpens, pathContains: storeTempFolder, errno: syscall.EIO})},
	{"hung store writes", storeLayer, mountInjector("store", fileFault{events: fileOpens, pathContains: storeTempFolder, delay: untilRepair})},
	{"opening input fails", inputLayer, mountInjector("data/in", fileFault{events: allOpens, errno: syscall.EIO})},
	{"reading input fails", inputLayer, mountInjector("data/in", fileFault{events: fileReads, errno: syscall.EIO})},
}

func faultsInLayers(layers ...faultLayer) []chaosFault {
	return slices.DeleteFunc(slices.Clone(chaosFaults), func(f chaosFault) bool { return !slices.Contains(layers, f.layer) })
}

func injectKill(s *netSite, host, _ string) func() {
	s.powerOff(host)
	return func() { s.boot(host) }
}

func injectFreeze(s *netSite, host, _ string) func() {
	s.net.signalHost(host, syscall.SIGSTOP)
	return func() { s.net.signalHost(host, syscall.SIGCONT) }
}

func linkInjector(w way, f fault) faultInjector {
	return func(s *netSite, host, _ string) func() {
		s.net.spoil(host, w, f)
		return func() { s.net.spoil(host, w, fault{}) }
	}
}

func partitionInjector(w way) faultInjector {
	return func(s *netSite, host, peer string) func() {
		s.net.setApart(host, peer, w, true)
		return func() { s.net.setApart(host, peer, w, false) }
	}
}

func mountInjector(folder string, f fileFault) faultInjector {
	return func(s *netSite, host, _ string) func() { return s.breakMount(host, folder, f) }
}

// faultsByTarget lists the faults that each target can have. Coordinators are named by their role when a fault begins.
// The client's processes are spared, because they check the results.
var faultsByTarget = map[string][]chaosFault{
	"leader":  faultsInLayers(processLayer, linkLayer, peerLayer, storeLayer),
	"standby": faultsInLayers(processLayer, linkLayer, peerLayer, storeLayer),
	"client":  faultsInLayers(linkLayer, peerLayer),
	"w1":      faultsInLayers(processLayer, linkLayer, peerLayer, inputLayer),
	"w2":      faultsInLayers(processLayer, linkLayer, peerLayer),
	"w3":      faultsInLayers(processLayer, linkLayer, peerLayer, inputLayer),
}

// bothCoordinators is the target of a fault in the store itself, rather than in one coordinator's access to it.
const bothCoordinators = "coordinators"

// targetedFault is a fault together with the place where it occurs.
type targetedFault struct {
	chaosFault
	target, peer string
}

func (f targetedFault) String() string {
	if f.layer == peerLayer {
		return f.target + ": " + f.name + " from " + f.peer
	}
	return f.target + ": " + f.name
}

func drawOne[T any](draw *rand.Rand, choices ...T) T { return choices[draw.IntN(len(choices))] }

// drawFaults chooses the temporary faults of a wave, each with a different target. It spares w3, which is reserved
// for the permanent fault.
func drawFaults(draw *rand.Rand) []targetedFault {
	// Half of the waves begin with a fault that a uniform choice would make too rare.
	var faults []targetedFault
	if draw.IntN(2) == 0 {
		faults = append(faults, drawOne(draw,
			targetedFault{chaosFault: isolation, target: drawOne(draw, "leader", "standby")},
			targetedFault{chaosFault: drawOne(draw, faultsByTarget["standby"]...), target: "standby", peer: "leader"},
			targetedFault{chaosFault: drawOne(draw, faultsInLayers(storeLayer)...), target: bothCoordinators},
			targetedFault{chaosFault: drawOne(draw, faultsInLayers(inputLayer)...), target: "w1"},
		))
	}

	targets := []string{"leader", "standby", "client", "w1", "w2"}
	draw.Shuffle(len(targets), func(i, j int) { targets[i], targets[j] = targets[j], targets[i] })
	for i, count := 0, drawOne(draw, 1, 1, 2, 3); len(faults) < count; i++ {
		if len(faults) == 0 || faults[0].target != targets[i] {
			faults = append(faults, targetedFault{drawOne(draw, faultsByTarget[targets[i]]...), targets[i], targets[i+1]})
		}
	}
	return faults
}

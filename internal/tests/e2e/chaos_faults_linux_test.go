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
type faultInjector func(s *netCluster, host, peer string) (repair func())

// chaosFault is a kind of fault that a host can have.
type chaosFault struct {
	name   string
	layer  faultLayer
	inject faultInjector
}

// isolationFault cuts a host off from the network. A coordinator keeps its access to the store.
var isolationFault = chaosFault{"isolation", linkLayer, linkInjector(outgoing|incoming, linkFault{lossRate: 1})}

const slowLink = "slow link"

// storeTempFolder is where every write to a store begins.
const storeTempFolder = "/.aside/"

var chaosFaults = []chaosFault{
	{"kill", processLayer, injectKill},
	{"freeze", processLayer, injectFreeze},
	isolationFault,
	{"all outgoing packets dropped", linkLayer, linkInjector(outgoing, linkFault{lossRate: 1})},
	{"all incoming packets dropped", linkLayer, linkInjector(incoming, linkFault{lossRate: 1})},
	{"large outgoing packets dropped", linkLayer, linkInjector(outgoing, wrongMTU)},
	{"large incoming packets dropped", linkLayer, linkInjector(incoming, wrongMTU)},
	// A wrong MTU also blocks TLS handshakes, so its worker soon drops out. With these faults, a worker keeps taking work.
	{"long outgoing transfers stall", linkLayer, linkInjector(outgoing, linkFault{stallAfterBytes: 500_000})},
	{"long incoming transfers stall", linkLayer, linkInjector(incoming, linkFault{stallAfterBytes: 500_000})},
	{"resets", linkLayer, linkInjector(outgoing|incoming, linkFault{resetRate: 0.05})},
	{slowLink, linkLayer, linkInjector(outgoing|incoming, linkFault{bytesPerSecond: 200_000, delay: 40 * time.Millisecond})},
	{"partition", peerLayer, partitionInjector(outgoing | incoming)},
	{"one-way partition", peerLayer, partitionInjector(outgoing)},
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

func injectKill(s *netCluster, host, _ string) func() {
	s.powerOff(host)
	return func() { s.boot(host) }
}

func injectFreeze(s *netCluster, host, _ string) func() {
	s.net.signalHost(host, syscall.SIGSTOP)
	return func() { s.net.signalHost(host, syscall.SIGCONT) }
}

func linkInjector(w linkDirection, f linkFault) faultInjector {
	return func(s *netCluster, host, _ string) func() {
		s.net.setLinkFault(host, w, f)
		return func() { s.net.setLinkFault(host, w, linkFault{}) }
	}
}

func partitionInjector(w linkDirection) faultInjector {
	return func(s *netCluster, host, peer string) func() {
		s.net.setPartition(host, peer, w, true)
		return func() { s.net.setPartition(host, peer, w, false) }
	}
}

func mountInjector(folder string, f fileFault) faultInjector {
	return func(s *netCluster, host, _ string) func() { return s.breakMount(host, folder, f) }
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

func pickRandom[T any](draw *rand.Rand, choices ...T) T { return choices[draw.IntN(len(choices))] }

// pickFaults chooses the temporary faults of a wave, each with a different target. It spares w3, which is reserved
// for the permanent fault.
func pickFaults(draw *rand.Rand) []targetedFault {
	// Half of the waves begin with a fault that a uniform choice would make too rare.
	var faults []targetedFault
	if draw.IntN(2) == 0 {
		faults = append(faults, pickRandom(draw,
			targetedFault{chaosFault: isolationFault, target: pickRandom(draw, "leader", "standby")},
			targetedFault{chaosFault: pickRandom(draw, faultsByTarget["standby"]...), target: "standby", peer: "leader"},
			targetedFault{chaosFault: pickRandom(draw, faultsInLayers(storeLayer)...), target: bothCoordinators},
			targetedFault{chaosFault: pickRandom(draw, faultsInLayers(inputLayer)...), target: "w1"},
		))
	}

	targets := []string{"leader", "standby", "client", "w1", "w2"}
	draw.Shuffle(len(targets), func(i, j int) { targets[i], targets[j] = targets[j], targets[i] })
	for i, count := 0, pickRandom(draw, 1, 1, 2, 3); len(faults) < count; i++ {
		if len(faults) == 0 || faults[0].target != targets[i] {
			faults = append(faults, targetedFault{pickRandom(draw, faultsByTarget[targets[i]]...), targets[i], targets[i+1]})
		}
	}
	return faults
}

package session

import (
	"testing"
	"time"
)

// attachedMachine returns a machine that has attached at time 0.
func attachedMachine(slots int) *Machine {
	m := New(Config{Slots: slots})
	m.Step(0, 1, Ticked{})
	m.Step(0, 1, Opened{m.Session()})
	m.Step(0, 1, Received{m.Session(), Response{Attached: &Attached{Lease: 10 * time.Second, Heartbeat: time.Second}}})
	return m
}

// BenchmarkLeaseCycle measures a lease's whole cycle: grant, start, end and acknowledgement. Each message has 64
// leases, and further leases are waiting meanwhile.
func BenchmarkLeaseCycle(b *testing.B) {
	const burst, held = 64, 4000
	m := attachedMachine(burst)
	granted := uint64(0)
	grant := func(n int) []Lease {
		leases := make([]Lease, n)
		for i := range leases {
			granted++
			leases[i].Fence.Lease = granted
		}
		return leases
	}
	m.Step(0, 1, Received{m.Session(), Response{Grants: grant(held)}})
	acks, ended := make([]Ack, burst), uint64(0)
	b.ReportAllocs()
	for b.Loop() {
		for i := range acks {
			ended++
			acks[i].Fence.Lease = ended
			m.Step(0, 1, Finished{Fence: acks[i].Fence, Result: true})
		}
		m.Step(0, 1, Received{m.Session(), Response{Grants: grant(burst), Acks: acks}})
	}
	b.ReportMetric(float64(b.N*burst)/b.Elapsed().Seconds(), "leases/s")
}
